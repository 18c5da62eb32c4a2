# The one address for all clients. Point the name in `client_port.advertise` at it.
# Deleting the Service gives up that address.
apiVersion: v1
kind: Service
metadata:
  name: kittiwake
spec:
  type: LoadBalancer
  externalTrafficPolicy: Local        # keeps the clients' addresses, by which failed logins are limited
  selector:                           # the workers of every release, of which only the serving ones are ready
    ray.io/group: brokers
    ray.io/node-type: worker
  ports:
    - {name: sdk, port: 7400, targetPort: sdk}
    - {name: mqtt, port: 8883, targetPort: mqtt}
