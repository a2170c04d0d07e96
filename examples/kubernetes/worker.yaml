# One worker with two GPUs on one node. It only connects outbound, to the coordinator.
#   kubectl create secret generic clinic-a-token --from-file=token=clinic-a.token
#   kubectl apply -f worker.yaml
# For a second worker, copy this file and change the name, the volume and the token.
apiVersion: v1
kind: ConfigMap
metadata:
  name: clinic-a
data:
  worker.toml: |
    name = "gpu-0"                       # a fixed name, because the pod's name changes with every restart
    rank = 16                            # the largest LoRA rank that one GPU can train
    state_dir = "/state/worker-state"

    [coordinator]
    join_token_file = "/join/token"

    [model]
    path = "/models/llama-3.2-3b"
    offline = true

    [data]
    train = "/data/train.jsonl"
    test = "/data/test.jsonl"

    [launch]
    processes = 2                        # must match nvidia.com/gpu below

    [policy]
    max_rank = 16
---
# This volume holds the worker's key, certificate and egress log, so it must outlive the pod.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: clinic-a-state
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests:
      storage: 20Gi
---
apiVersion: batch/v1
kind: Job
metadata:
  name: clinic-a
spec:
  backoffLimit: 20                       # a restarted worker resumes; a retry cannot fix exit status 3
  podFailurePolicy:
    rules:
      - action: FailJob                  # permanently rejected, or invalid settings; the log says what to do
        onExitCodes:
          containerName: worker
          operator: In
          values: [2, 3]
      - action: Ignore                   # the node was drained
        onPodConditions:
          - type: DisruptionTarget
  template:
    metadata:
      labels:
        app: raflora-worker
        site: clinic-a
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 60  # time to notify the coordinator
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: worker
          image: raflora-worker:latest
          command: ["raflora", "worker", "--config", "/etc/raflora/worker.toml"]
          envFrom:
            - secretRef:
                name: raflora-proxy      # HTTPS_PROXY and NO_PROXY, if the coordinator is reached through a proxy
                optional: true
          resources:
            requests:
              cpu: "8"
              memory: 48Gi
            limits:
              memory: 64Gi
              nvidia.com/gpu: 2
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: state
              mountPath: /state
            - name: settings
              mountPath: /etc/raflora
              readOnly: true
            - name: token
              mountPath: /join
              readOnly: true
            - name: models
              mountPath: /models
              readOnly: true
            - name: data
              mountPath: /data
              readOnly: true
            - name: shared-memory
              mountPath: /dev/shm
      volumes:
        - name: state
          persistentVolumeClaim:
            claimName: clinic-a-state
        - name: settings
          configMap:
            name: clinic-a
        - name: token
          secret:
            secretName: clinic-a-token
            defaultMode: 0440
            optional: true               # the first start uses up the token; delete the secret afterwards
        - name: models                   # you provide this claim
          persistentVolumeClaim:
            claimName: models
            readOnly: true
        - name: data                     # you provide this claim
          persistentVolumeClaim:
            claimName: clinic-a-data
            readOnly: true
        - name: shared-memory            # for NCCL within the process group; 64 MiB is not enough
          emptyDir:
            medium: Memory
            sizeLimit: 4Gi
---
# Blocks all inbound traffic, and allows outbound traffic only to the coordinator's port and DNS.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: raflora-worker
spec:
  podSelector:
    matchLabels:
      app: raflora-worker
  policyTypes: [Ingress, Egress]
  ingress: []
  egress:
    - ports:
        - port: 7070                     # the coordinator's port on any host; restrict it with `to:`
          protocol: TCP
        # - port: 3128                   # instead, the proxy's port, or 443 for a load balancer
        #   protocol: TCP
    - ports:
        - port: 53
          protocol: UDP
        - port: 53
          protocol: TCP
