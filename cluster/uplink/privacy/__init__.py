"""The owner's privacy rules, which decide what may leave a site. See docs/reference/privacy.md.

settings    the section `privacy` of the configuration
rules       applies the rules to a reading, and derives the filter for local subscriptions
names       matches attribute names at every depth of a nested payload
never       tests the rule `never`, also on the input of conditions
copies      finds the attributes that repeat a private value under another name
coarsening  rounds places, numbers and times
payloads    checks that a raw payload and a topic reveal no more than the attributes
results     decides which results of conditions may leave
"""
