"""Who may log in, and what each user may publish and receive. In reading order:

document     the file with the users: roles, users, limits, and every mistake in it
secrets      how the file keeps secrets
tokens       tokens of an existing directory
directory    the question to an existing directory, and its answer
template     the filters of roles, with `{user}` for the user's name
permission   what one user may publish and receive
publishing_rights    how `set` and `publish` apply to a publication and its replacing key
payload_binding      finds and replaces the values of attributes in a JSON payload
result_grants        which results of conditions a role's `receive` grants, and why not
budgets      how often something may happen
usage        what a user uses at the moment
named_files  the last good keys of an issuer, and authorities of a directory
gate         who may log in, with which client id
editing      changes the file's text, a user at a time
"""
