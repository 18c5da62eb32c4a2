# A Job that starts Kittiwake on the Ray cluster, and ends once it serves.
# If Kittiwake runs on another Ray cluster with the same store, the Job replaces it.
# The Job is retried until the head is up and a user exists. `kittiwake up` must run on a Ray node, so the Job submits
# the command to the head.
apiVersion: batch/v1
kind: Job
metadata:
  name: kittiwake-0-27-0-up
spec:
  backoffLimit: 20
  ttlSecondsAfterFinished: 600        # lets a later `kubectl apply` run the Job again
  template:
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: up
          image: registry.example/kittiwake:0.27.0
          command: [ray, job, submit, --address, "http://kittiwake-0-27-0-head-svc:8265", --]
          args: [kittiwake, up, --replace, --detach, --config, /etc/kittiwake/cluster.yaml]
          env:
            - {name: RAY_AUTH_MODE, value: token}
            - name: RAY_AUTH_TOKEN
              valueFrom:
                secretKeyRef: {name: kittiwake-ray, key: auth_token}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: 100m, memory: 256Mi, ephemeral-storage: 64Mi}
            limits: {memory: 512Mi}
