# A validator and three miners, which train a small model on CPUs with the text that fedgpt2 includes.
# Each pod first creates its hotkey. Then it waits for the ConfigMap `hotkeys`; docs/deploy.md says how to create it.
apiVersion: v1
kind: Service
metadata: {name: validator}
spec:
  selector: {app: validator}
  ports: [{port: 8089}] # the miners connect to the validator
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: validator}
spec:
  serviceName: validator
  replicas: 1
  selector: {matchLabels: {app: validator}}
  template:
    metadata: {labels: {app: validator}}
    spec:
      enableServiceLinks: false # Kubernetes would add variables to the environment that look like settings
      terminationGracePeriodSeconds: 300 # a minute for the last steps, then the upload for an exact check
      securityContext:
        runAsNonRoot: true
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch # otherwise, Kubernetes would let the group read the hotkey
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        - name: hotkey
          image: fedgpt2
          args: [key]
          volumeMounts: &home [{name: home, mountPath: /data}]
          securityContext: &restricted
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
      containers:
        - name: validator
          image: fedgpt2
          args: [validator, --validator.port, "8089", --device, cpu, --data.source, sample, --model.preset, nano]
          envFrom: [{configMapRef: {name: hotkeys}}]
          volumeMounts: *home
          securityContext: *restricted
          resources: {requests: {memory: 2Gi}}
  volumeClaimTemplates:
    - metadata: {name: home}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 10Gi}}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: miner}
spec:
  serviceName: miner
  replicas: 3
  selector: {matchLabels: {app: miner}}
  template:
    metadata: {labels: {app: miner}}
    spec:
      enableServiceLinks: false # Kubernetes would add variables to the environment that look like settings
      terminationGracePeriodSeconds: 300 # a minute for the last steps, then the upload for an exact check
      securityContext:
        runAsNonRoot: true
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch # otherwise, Kubernetes would let the group read the hotkey
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        - name: hotkey
          image: fedgpt2
          args: [key]
          volumeMounts: &home [{name: home, mountPath: /data}]
          securityContext: &restricted
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
      containers:
        - name: miner
          image: fedgpt2
          args: [miner, --device, cpu, --data.source, sample]
          envFrom: [{configMapRef: {name: hotkeys}}]
          volumeMounts: *home
          securityContext: *restricted
          resources: {requests: {memory: 1Gi}}
  volumeClaimTemplates:
    - metadata: {name: home}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
