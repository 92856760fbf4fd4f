# A cluster of three nodes. docs/operations/kubernetes.md explains how to install, update, scale and restore it.
apiVersion: v1
kind: Service
metadata:
  name: raftkv
  labels: {app: raftkv}
spec:
  # For clients: any node that is ready.
  selector: {app: raftkv}
  ports:
    - {name: client, port: 8000}
---
apiVersion: v1
kind: Service
metadata:
  name: raftkv-peers
  labels: {app: raftkv}
spec:
  # Gives each pod a name, such as raftkv-0.raftkv-peers. A new cluster is created by all its initial members together, so
  # they must find each other before they are ready.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: raftkv}
  ports:
    - {name: client, port: 8000}
    - {name: peer, port: 9000}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: raftkv
  labels: {app: raftkv}
spec:
  serviceName: raftkv-peers
  replicas: 3
  # All start at the same time. Updates are still made one pod at a time.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels: {app: raftkv}
  template:
    metadata:
      labels: {app: raftkv}
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: {app: raftkv}
      containers:
        - name: raftkv
          image: raftkv:0.1.0
          command: [sh, -c]
          args:
            - |
              # To restore a backup, a pod can run without a node.
              if [ -n "$PAUSED" ]; then
                trap exit TERM
                sleep infinity & wait
              fi
              # The first three pods create the cluster together. Later, a pod without data waits to be added to it.
              if [ "${RAFTKV_ID##*-}" -ge 3 ]; then
                unset RAFTKV_CLUSTER
                export RAFTKV_JOIN=https://raftkv:8000
              elif raftkv health --ready --endpoints https://raftkv:8000 --timeout 2s 2>/dev/null; then
                export RAFTKV_JOIN=https://raftkv:8000
              fi
              exec raftkv serve
          env:
            - name: RAFTKV_ID
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: NAMESPACE
              valueFrom:
                fieldRef: {fieldPath: metadata.namespace}
            - name: PEERS
              value: raftkv-peers.$(NAMESPACE).svc:9000
            - name: RAFTKV_ADVERTISE_PEER
              value: $(RAFTKV_ID).$(PEERS)
            - name: RAFTKV_CLUSTER
              value: raftkv-0=raftkv-0.$(PEERS),raftkv-1=raftkv-1.$(PEERS),raftkv-2=raftkv-2.$(PEERS)
            - {name: RAFTKV_DATA_DIR, value: /data/raftkv}
            - {name: RAFTKV_TLS_CERT, value: /tls/tls.crt}
            - {name: RAFTKV_TLS_KEY, value: /tls/tls.key}
            - {name: RAFTKV_TLS_CA, value: /tls/ca.crt}
            - {name: RAFTKV_ROOT_TOKEN_FILE, value: /root-token/root.token}
            # "true": only clients with a certificate of the CA are served. The probes need none.
            - {name: RAFTKV_CLIENT_CERT_AUTH, value: "false"}
            # For the commands that you run in the pod.
            - {name: RAFTKV_ENDPOINTS, value: "https://localhost:8000"}
            - {name: RAFTKV_CA, value: /tls/ca.crt}
            - {name: RAFTKV_CERT, value: /tls/tls.crt}
            - {name: RAFTKV_CERT_KEY, value: /tls/tls.key}
            - {name: RAFTKV_TOKEN_FILE, value: /root-token/root.token}
          ports:
            - {name: client, containerPort: 8000}
            - {name: peer, containerPort: 9000}
          # A node reads its log before it opens its ports.
          startupProbe:
            httpGet: {path: /livez, port: client, scheme: HTTPS}
            periodSeconds: 2
            failureThreshold: 900
          livenessProbe:
            httpGet: {path: /livez, port: client, scheme: HTTPS}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: client, scheme: HTTPS}
            periodSeconds: 5
            timeoutSeconds: 2
          lifecycle:
            preStop:
              # Until the pod is removed from the services.
              exec: {command: [sleep, "5"]}
          # The store may use about a quarter of this memory: see docs/operations/memory.md.
          resources:
            requests: {cpu: "1", memory: 2Gi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
            - {name: tls, mountPath: /tls, readOnly: true}
            - {name: root-token, mountPath: /root-token, readOnly: true}
      volumes:
        - name: tls
          secret: {secretName: raftkv-tls, defaultMode: 0440}
        - name: root-token
          secret: {secretName: raftkv-root-token, defaultMode: 0440}
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raftkv
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: raftkv}
---
# Only nodes may connect to the peer port.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: raftkv
spec:
  podSelector:
    matchLabels: {app: raftkv}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: client}]
    - ports: [{port: peer}]
      from:
        - podSelector:
            matchLabels: {app: raftkv}
