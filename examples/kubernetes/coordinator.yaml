# The coordinator: one pod, one volume that holds all its state, and one port.
#   kubectl apply -f coordinator.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: raflora-coordinator
data:
  federation.toml: |
    name = "cluster"
    state_dir = "/state/journal"
    export_dir = "/state/adapter"        # the latest adapter as a PEFT folder

    [server]
    listen = "0.0.0.0:7070"

    [server.identity]                    # mutual TLS; the init container creates the folder
    folder = "/state/federation/authority"
    names = ["raflora-coordinator", "fl.example.org", "localhost"]   # the coordinator's host names

    [model]
    base_model = "llama-3.2-3b"          # a display name; each worker sets its own model.path
    task = "causal-lm"

    [adapter]
    target_modules = ["q_proj", "v_proj"]
    global_rank = 64
    download = "whole" # each site downloads the full adapter and trains its rank slice
    wire_dtype = "bfloat16"

    [rounds]
    num_rounds = 40
    min_clients = 2
    quorum = 2
    round_deadline_seconds = 3600

    [aggregation]
    shrinkage = "sqrt-share"
    max_change = 4.0                   # clip an update that exceeds this multiple of the typical change

    [training]
    learning_rate = 1e-4
    local_steps = 100
    batch_size = 32                      # must be a multiple of each worker's number of processes
---
# Workers in this cluster connect to raflora-coordinator. For external workers, make the Service a LoadBalancer whose
# host name is in server.identity.names. Use plain TCP: a proxy that terminates TLS does not work.
apiVersion: v1
kind: Service
metadata:
  name: raflora-coordinator
spec:
  type: ClusterIP
  selector:
    app: raflora-coordinator
  ports:
    - name: grpc
      port: 7070
      targetPort: grpc
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: raflora-coordinator
spec:
  serviceName: raflora-coordinator
  replicas: 1                            # do not increase: the journal allows only one writer
  selector:
    matchLabels:
      app: raflora-coordinator
  template:
    metadata:
      labels:
        app: raflora-coordinator
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch   # keeps the CA key readable only by its owner
        seccompProfile:
          type: RuntimeDefault
      initContainers:
        - name: authority                # does nothing if the CA already exists
          image: raflora-coordinator:latest
          command: ["raflora", "init", "/state/federation", "--if-missing", "--federation", "cluster"]
          args: ["--name", "raflora-coordinator", "--no-secure-aggregation"]   # as in federation.toml above
          securityContext: &confined
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]
          volumeMounts: &state
            - name: state
              mountPath: /state
      containers:
        - name: coordinator
          image: raflora-coordinator:latest
          command: ["raflora", "coordinator", "--config", "/etc/raflora/federation.toml"]
          envFrom:
            - secretRef:
                name: raflora-proxy      # HTTPS_PROXY and NO_PROXY, for an object store or a tracking server
                optional: true
          env:
            - name: RAFLORA_IDENTITY     # for `kubectl exec raflora-coordinator-0 -- raflora status`
              value: /state/federation/operator
            - name: RAFLORA_COORDINATOR  # not the Service, which routes here only after `raflora health` succeeds
              value: localhost:7070
          ports:
            - name: grpc
              containerPort: 7070
          resources:
            requests:
              cpu: "2"
              memory: 4Gi
            limits:
              memory: 16Gi
          readinessProbe:
            exec:
              command: ["raflora", "health"]
            periodSeconds: 15
            timeoutSeconds: 10
          livenessProbe:
            exec:
              command: ["raflora", "health"]
            initialDelaySeconds: 60
            periodSeconds: 60
            timeoutSeconds: 20
            failureThreshold: 5
          securityContext: *confined
          volumeMounts:
            - name: state
              mountPath: /state
            - name: settings
              mountPath: /etc/raflora
              readOnly: true
      volumes:
        - name: settings
          configMap:
            name: raflora-coordinator
  volumeClaimTemplates:
    - metadata:
        name: state
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 50Gi
