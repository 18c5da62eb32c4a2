# For tests only: the secret of each user is not-a-real-secret-NAME.
roles:
  operator: {publish: all, receive: all, define: all, past: all}
  device: {publish: all, receive: all}
  customer: {receive: 'any(owners) == "{user}" or exists end'}
users:
  boss: {role: operator, secrets: ["sha256:f3fdd3d8a9a7f9f28dc916da963c0bd8cf318b42516a4c9c7d46a949eb343093"]}
  portal: {role: device, secrets: ["sha256:1460dd502fc8f4fa38a204eb4efe1c0912ed49c548b9324e4baf60a91b89ad16"]}
  device: {role: device, secrets: ["sha256:07d6a243fe3728e5b3ace53f1f825c241e47fe83c4232581b2dfa133ed544bbb"]}
  ana: {role: customer, secrets: ["sha256:eddbebb76e6c7ddeceb9f850fe641b907eb0e1ff2b2c7380696dca83f0d6a720"]}
