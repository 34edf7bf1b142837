# One worker with its database on a persistent volume. See docs/deployment.md.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: shop-data
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests:
      storage: 1Gi
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop
spec:
  replicas: 1
  strategy:
    type: Recreate
  selector:
    matchLabels: {app: shop}
  template:
    metadata:
      labels: {app: shop}
    spec:
      terminationGracePeriodSeconds: 45
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: worker
          image: registry.example.com/shop:1.0
          command: [python, -m, embedq, run, "shop.worker:broker"]
          args: [--heartbeat-file, /tmp/heartbeat]
          env:
            - {name: EMBEDQ_PATH, value: /data/embedq/shop.db}
            - {name: EMBEDQ_GRACE, value: 30s}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
          startupProbe:
            exec: &health
              command:
                - python
                - -c
                - |
                  import os, time
                  raise SystemExit(time.time() - os.path.getmtime("/tmp/heartbeat") > 10)
            timeoutSeconds: 10
            failureThreshold: 30
          livenessProbe:
            exec: *health
            periodSeconds: 30
            timeoutSeconds: 10
            failureThreshold: 10
      volumes:
        - name: data
          persistentVolumeClaim: {claimName: shop-data}
        - name: tmp
          emptyDir: {}
