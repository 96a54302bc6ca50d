# Three members, each on a node and a volume of its own: docs/how-to/run-in-kubernetes.md
#
#   copycat certificates --members copycat-0,copycat-1,copycat-2 --users admin
#   kubectl create secret generic copycat-tls --from-file certificates/copycat-0.pem \
#       --from-file certificates/copycat-1.pem --from-file certificates/copycat-2.pem
#   kubectl apply --kustomize mine
apiVersion: v1
kind: Service
metadata:
  name: copycat
  labels: {app: copycat}
spec:
  clusterIP: None # every pod has a name of its own, such as copycat-0.copycat
  publishNotReadyAddresses: true # members find one another before any of them is ready
  selector: {app: copycat}
  ports:
    - {name: members, port: 5001}
    - {name: http, port: 5080}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: copycat
spec:
  maxUnavailable: 1 # limits evictions, as when a node is drained, but not rollouts
  selector: {matchLabels: {app: copycat}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: copycat
spec:
  serviceName: copycat
  replicas: 3
  # A new cluster forms only when all members run at the same time, so OrderedReady would wait forever for the first.
  # WARNING: with Parallel, a rollout may delete a healthy pod while another pod is down, which stops all writes. Before
  # you restart or change the pods, run: kubectl exec copycat-0 -- copycat status --wait 60
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: copycat}}
  template:
    metadata:
      labels: {app: copycat}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "5080"}
    spec:
      terminationGracePeriodSeconds: 30
      enableServiceLinks: false # service links would set COPYCAT_ variables
      automountServiceAccountToken: false
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: {matchLabels: {app: copycat}}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: copycat
          image: copycat
          env:
            - name: COPYCAT_ID
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: COPYCAT_MEMBERS
              value: copycat-0=copycat-0.copycat:5001,copycat-1=copycat-1.copycat:5001,copycat-2=copycat-2.copycat:5001
            - {name: COPYCAT_TLS, value: /tls/$(COPYCAT_ID).pem}
            - {name: COPYCAT_RENEW, value: "yes"} # after a lost volume: docs/how-to/runbooks.md#member-replaced
            - {name: COPYCAT_STAY, value: 1m} # a removed or halted member stays up, and /readyz gives the reason
            - {name: COPYCAT_LOG_FORMAT, value: json}
          ports:
            - {name: members, containerPort: 5001}
            - {name: http, containerPort: 5080}
          # /livez passes without a quorum, because a restart would not restore it.
          livenessProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
            failureThreshold: 3
          resources:
            requests: {cpu: "1", memory: 1Gi}
            limits: {memory: 1Gi} # for 400 MiB in use, or 200 with your own classes: see docs/reference/limits.md
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tls, mountPath: /tls, readOnly: true}
      volumes:
        - name: tls
          secret: {secretName: copycat-tls, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: # use block storage, because a network file system may lose writes that it has acknowledged
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 10Gi}}
