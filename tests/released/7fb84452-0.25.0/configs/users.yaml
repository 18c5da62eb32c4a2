# For tests only: the secret of each user is not-a-real-secret-NAME.
roles:
  all: {publish: all, receive: all, past: all}
users:
  boss: {role: all, secrets: ["sha256:f3fdd3d8a9a7f9f28dc916da963c0bd8cf318b42516a4c9c7d46a949eb343093"]}
  device: {role: all, secrets: ["sha256:07d6a243fe3728e5b3ace53f1f825c241e47fe83c4232581b2dfa133ed544bbb"]}
  returning: {role: all, id: returning-1, secrets: ["sha256:cd068c23bc554c2023aca2a054158989ae1938f85054dbb482bc00ac0aec92cd"]}
  replaced: {role: all, id: replaced-1, secrets: ["sha256:f09d48165fd84d2a3d5de33f9a851a6831cf93d0a53b5d99e15d49e9abf0fc00"]}
