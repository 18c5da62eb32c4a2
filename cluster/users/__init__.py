"""Authentication, and each user's permissions to publish and receive.

document           the schema and validation of the users file
names              valid user names, and the client ids that a user owns
secrets            hashing of secrets and passwords
verified           the passwords that have passed their slow check anywhere in the cluster
tokens             JWT validation
directory          authentication by an external HTTP service
template           role filters with the placeholders `{user}` and `{client}`
permission         one user's effective permission
customers          the attributes by which the roles distinguish customers
publishing_rights  enforcement of a role's `set` and `publish` on publications and replacing keys
payload_binding    finding and replacing attribute values in a JSON payload
imitations         renames the attribute by which a reading could pass for a condition's result
result_grants      the condition results that a role's `receive` grants
budgets            rate limits for publishing and for failed logins
usage              a user's current resource usage
named_files        fallback to the last good token keys and CA certificates
missing            keeps a user who has vanished from the file as disabled for a day
weak_logins        warnings about anonymous users and weak passwords
gate               login decisions
editing            comment-preserving edits of the users file
"""
