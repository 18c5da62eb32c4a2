# For tests only: the secret of each user is not-a-real-secret-NAME.
roles:
  all: {publish: all, receive: all, past: all, share_within: role}
  customer: {receive: all, share_within: user}
users:
  boss: {role: all, secrets: ["sha256:f3fdd3d8a9a7f9f28dc916da963c0bd8cf318b42516a4c9c7d46a949eb343093"]}
  device: {role: all, secrets: ["sha256:07d6a243fe3728e5b3ace53f1f825c241e47fe83c4232581b2dfa133ed544bbb"]}
  ana: {role: customer, secrets: ["sha256:eddbebb76e6c7ddeceb9f850fe641b907eb0e1ff2b2c7380696dca83f0d6a720"]}
  bob: {role: customer, secrets: ["sha256:e9b5d11cca3169a2987ebe343e570c00fa4c57e42ca1716c3f7a4d6cd37e9889"]}
