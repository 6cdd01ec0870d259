# Three coordinators with one PostgreSQL journal.
#   kubectl create secret generic trypact-journal \
#       --from-literal=url=postgresql://trypact:PASSWORD@postgres.example/journal
#   kubectl apply -f deploy/kubernetes/coordinator.yaml
# Participants and initiators connect to trypact:7000. The NetworkPolicy admits only pods with the
# label trypact-client=true, because the coordinator serves without TLS. Before you start such a
# pod, create an administrator's token, so that each call needs a token:
#   (umask 077; kubectl exec trypact-0 -- trypact token create ada --scope admin > admin-token)
# Prometheus then needs a token with the scope viewer; see ../prometheus/prometheus.yml.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: trypact
  labels: {app.kubernetes.io/name: trypact}
spec:
  replicas: 3
  serviceName: trypact
  # The start does not wait for other coordinators. An update still replaces one after the other.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: trypact}
  template:
    metadata:
      labels: {app.kubernetes.io/name: trypact}
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "7080"
    spec:
      automountServiceAccountToken: false
      # Longer than shutdown-grace, so that calls in flight can end.
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 7000
        runAsGroup: 7000
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: coordinator
          image: trypact:latest
          args: [serve]
          env:
            - {name: TRYPACT_LISTEN, value: "0.0.0.0:7000"}
            - {name: TRYPACT_HTTP_LISTEN, value: "0.0.0.0:7080"}
            - {name: TRYPACT_INSECURE, value: "true"}
            - {name: TRYPACT_SHUTDOWN_GRACE, value: "10s"}
            # A restarted pod has the same name, so it replaces its predecessor at once.
            - name: TRYPACT_OWNER
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            # DNS may have the address of an earlier pod with the same name.
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - {name: TRYPACT_ADVERTISE, value: "$(POD_IP):7000"}
            - name: TRYPACT_JOURNAL
              valueFrom: {secretKeyRef: {name: trypact-journal, key: url}}
          ports:
            - {name: grpc, containerPort: 7000}
            - {name: http, containerPort: 7080}
          startupProbe:
            grpc: {port: 7000}
            periodSeconds: 1
            failureThreshold: 60
          readinessProbe:
            grpc: {port: 7000}
            periodSeconds: 2
          # The event loop answers /healthz, even without the journal, which a restart cannot fix.
          livenessProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 4
          resources:
            requests: {cpu: "1", memory: 512Mi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: tmp
          emptyDir: {}
---
apiVersion: v1
kind: Service
metadata:
  name: trypact
  labels: {app.kubernetes.io/name: trypact}
spec:
  # The name has the address of each pod. Clients choose one, and another if it does not respond.
  clusterIP: None
  # No pod is ready while the journal is unavailable. Clients would cache a name without addresses.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: trypact}
  ports:
    - {name: grpc, port: 7000, targetPort: grpc, appProtocol: kubernetes.io/h2c}
    - {name: http, port: 7080, targetPort: http}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: trypact
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: trypact}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: trypact
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: trypact}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {trypact-client: "true"}
        # Coordinators forward requests to each other.
        - podSelector:
            matchLabels: {app.kubernetes.io/name: trypact}
      ports: [{port: grpc}]
    # Open to all pods for Prometheus. Transactions over HTTP use this port too, and always need a
    # token; add `from` to admit only Prometheus and your initiators.
    - ports: [{port: http}]
