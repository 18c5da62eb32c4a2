# For tests only: the secret of each user is not-a-real-secret-NAME.
roles:
  backend: {publish: all, receive: all, persistent_policy: block}
  device: {publish: all, receive: all, persistent_policy: drop_oldest}
users:
  boss: {role: backend, secrets: ["sha256:f3fdd3d8a9a7f9f28dc916da963c0bd8cf318b42516a4c9c7d46a949eb343093"]}
  device: {role: device, secrets: ["sha256:07d6a243fe3728e5b3ace53f1f825c241e47fe83c4232581b2dfa133ed544bbb"]}
