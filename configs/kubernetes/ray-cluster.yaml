# The Ray cluster that runs Kittiwake. It needs the KubeRay operator, and the Secrets in docs/how-to/kubernetes.md.
apiVersion: ray.io/v1
kind: RayCluster
metadata:
  name: kittiwake-0-27-0
spec:
  rayVersion: "2.61.0"                # must be the version in the image
  authOptions:
    mode: token
    secretName: kittiwake-ray
  gcsFaultToleranceOptions:           # the head keeps its tables in Redis or Valkey, so that it can be replaced
    redisAddress: valkey:6379
    redisPassword:
      valueFrom:
        secretKeyRef: {name: kittiwake-redis, key: password}
  enableInTreeAutoscaling: true       # starts the workers that `ray.grow` requests, and removes drained ones
  autoscalerOptions:
    version: v2
    idleTimeoutSeconds: 60
    securityContext: &container-security
      allowPrivilegeEscalation: false
      capabilities: {drop: [ALL]}
  headGroupSpec:
    rayStartParams:
      num-cpus: "0"                   # no slices, so that the loss of the head interrupts no traffic
    template:
      spec:
        securityContext: &pod-security
          runAsNonRoot: true
          fsGroup: 1000               # lets the image's user read the Secrets
          seccompProfile: {type: RuntimeDefault}
        # To Kittiwake each worker is a machine, so no two may fail together. Replacing a worker's processes can need
        # the head, so the head must not fail together with a worker either.
        affinity: &own-node
          podAntiAffinity:
            requiredDuringSchedulingIgnoredDuringExecution:
              - topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {ray.io/cluster: kittiwake-0-27-0}
        containers:
          - name: ray-head
            image: &image registry.example/kittiwake:0.27.0
            securityContext: *container-security
            env:
              - name: RAY_health_check_failure_threshold   # a head that is cut off must not declare all workers dead
                value: "28800"
            resources:
              requests: {cpu: "1", memory: 4Gi, ephemeral-storage: 2Gi}
              limits: {memory: 4Gi}
            volumeMounts: &mounts
              - {name: config, mountPath: /etc/kittiwake, readOnly: true}
              - {name: data, mountPath: /var/lib/kittiwake}
        volumes: &volumes
          - name: data
            emptyDir: {}
          - name: config
            projected:
              defaultMode: 288        # 0440
              sources:
                - configMap: {name: kittiwake-0-27-0}
                - secret:
                    name: kittiwake-tls
                    items:
                      - {key: tls.crt, path: server.pem}
                      - {key: tls.key, path: server.key}
                - secret:
                    name: kittiwake-lanes
                    items:
                      - {key: lanes-ca.pem, path: lanes-ca.pem}
                      - {key: lanes.pem, path: lanes.pem}
                      - {key: lanes.key, path: lanes.key}
                - secret:
                    name: kittiwake-store
                    items:
                      - {key: password, path: store.secret}
                - secret:
                    name: postgres-ca # the database operator's own Secret, because a copy would miss its renewals
                    items:
                      - {key: ca.crt, path: store-ca.pem}
  workerGroupSpecs:
    - groupName: brokers              # the Service selects this name
      replicas: 3
      minReplicas: 3
      maxReplicas: 10
      rayStartParams:
        num-cpus: "4"
      template:
        spec:
          securityContext: *pod-security
          terminationGracePeriodSeconds: 330   # longer than the drain's --timeout
          affinity: *own-node
          containers:
            - name: ray-worker
              image: *image
              securityContext: *container-security
              env:
                - name: POD_IP
                  valueFrom:
                    fieldRef: {fieldPath: status.podIP}
                - name: RAY_gcs_rpc_server_reconnect_timeout_s   # keep serving for a day without a head
                  value: "86400"
                - name: RAY_START_ULIMIT_OPEN_FILES   # KubeRay's default would allow only 64,512 connections
                  value: "262144"
              ports:
                - {name: sdk, containerPort: 7400}
                - {name: ready, containerPort: 7401}
                - {name: mqtt, containerPort: 8883}
              readinessProbe:         # fails on a worker without a connection point, which then gets no clients
                httpGet: {path: /ready, port: ready}
                periodSeconds: 1
                failureThreshold: 2
              lifecycle:
                preStop:
                  exec:
                    command:
                      - /bin/sh
                      - -c
                      - kittiwake drain "$POD_IP" --timeout 300 --config /etc/kittiwake/cluster.yaml
              resources:
                requests: {cpu: "4", memory: 8Gi, ephemeral-storage: 2Gi}   # the logs and the data directory
                limits: {memory: 8Gi}
              volumeMounts: *mounts
          volumes: *volumes
