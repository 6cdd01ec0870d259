# A participant of two instances, here the shop's inventory service; copy it for your own.
# Its image is the target `shop` of deploy/Dockerfile.
#   kubectl create secret generic inventory-database \
#       --from-literal=url=postgresql://inventory:PASSWORD@postgres.example/inventory
# It needs a token of its own. For the shop, create all credentials with the token of an admin:
#   kubectl port-forward trypact-0 7000 &
#   TRYPACT_TOKEN_FILE=admin-token trypact shop credentials --folder credentials
#   kubectl create secret generic inventory-credentials --from-file=credentials/inventory
#   kubectl apply -f deploy/kubernetes/participant.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: inventory
  labels: {app.kubernetes.io/name: inventory}
spec:
  replicas: 2
  selector:
    matchLabels: {app.kubernetes.io/name: inventory}
  template:
    metadata:
      labels: {app.kubernetes.io/name: inventory, trypact-client: "true"}
    spec:
      automountServiceAccountToken: false
      # The participant deregisters first, then finishes its calls.
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 7000
        runAsGroup: 7000
        # The files of a Secret belong to root and to this group.
        fsGroup: 7000
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: inventory
          image: trypact-shop:0.5.0
          imagePullPolicy: IfNotPresent
          command: [python, -m, trypact_shop.runtime.serve, inventory]
          env:
            - {name: TRYPACT_SERVER, value: "trypact:7000"}
            - {name: TRYPACT_TOKEN_FILE, value: /run/credentials/inventory/token}
            - {name: TRYPACT_SHOP_CREDENTIALS, value: /run/credentials}
            - {name: TRYPACT_SHOP_LISTEN, value: "0.0.0.0:7000"}
            # The stock check reads the status of orders.
            - {name: TRYPACT_SHOP_ORDER, value: "order:7000"}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            # Each pod registers its own address; a Service address would reach any of them.
            # With IPv6, write the addresses as "[::]:7000" and "[$(POD_IP)]:7000".
            - {name: TRYPACT_SHOP_ADVERTISE, value: "$(POD_IP):7000"}
            - name: TRYPACT_SHOP_INSTANCE
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: TRYPACT_SHOP_DATABASE
              valueFrom: {secretKeyRef: {name: inventory-database, key: url}}
          ports:
            - {name: grpc, containerPort: 7000}
          startupProbe:
            grpc: {port: 7000}
            periodSeconds: 1
            timeoutSeconds: 3
            failureThreshold: 60
          readinessProbe:
            grpc: {port: 7000}
            periodSeconds: 5
            timeoutSeconds: 3
          # The event loop answers, so a process that hangs is replaced.
          livenessProbe:
            grpc: {port: 7000}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 6
          resources:
            requests: {cpu: 250m, memory: 256Mi}
            limits: {memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            - {name: credentials, mountPath: /run/credentials/inventory, readOnly: true}
      volumes:
        - name: tmp
          emptyDir: {}
        - name: credentials
          # 288 is the mode 0440.
          secret: {secretName: inventory-credentials, defaultMode: 288}
