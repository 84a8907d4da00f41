{{- $hasBudget := eq .Release.Name (first (default (list .Release.Name) .Values.clusterReleases)) }}
{{- if and $hasBudget .Values.rolloutGuard }}
{{- $name := printf "%s.%s.quipu" .Release.Name .Release.Namespace }}
# A StatefulSet deletes pods without asking their disruption budget. This policy asks it, and the
# controller retries a refused deletion.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name }}
  labels: {{- include "quipu.labels" . | nindent 4 }}
spec:
  paramKind: {apiVersion: policy/v1, kind: PodDisruptionBudget}
  matchConstraints:
    namespaceSelector:
      matchLabels:
        kubernetes.io/metadata.name: {{ quote .Release.Namespace }}
    objectSelector: {{- include "quipu.clusterSelector" . | nindent 6 }}
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [DELETE], resources: [pods]}
  matchConditions:
    - name: by-statefulset
      expression: >-
        request.userInfo.username in
        ["system:serviceaccount:kube-system:statefulset-controller", "system:kube-controller-manager"]
        && !has(oldObject.metadata.deletionTimestamp)
  variables:
    - name: isRunning
      expression: >-
        oldObject.status.phase == "Running" && has(oldObject.status.containerStatuses) &&
        oldObject.status.containerStatuses.exists(it, it.name == "quipu" && has(it.state.running))
    - name: isReady
      expression: >-
        has(oldObject.status.conditions) &&
        oldObject.status.conditions.exists(it, it.type == "Ready" && it.status == "True")
    # The pod of a removed node is never ready, and must not count as a broker that is down.
    - name: isSurplus
      expression: >-
        !variables.isReady &&
        oldObject.metadata.labels["app.kubernetes.io/instance"] == {{ quote .Release.Name }} &&
        int(oldObject.metadata.labels["apps.kubernetes.io/pod-index"]) >= {{ add .Values.firstNodeId .Values.replicas }}
  validations:
    # A broker that runs can be part of a quorum before it is ready. If none is ready, the rollout
    # is probably the repair. `stopped` stops all brokers at once.
    - expression: >-
        {{ if .Values.stopped }}true || {{ end }}variables.isSurplus || !(variables.isReady || variables.isRunning) ||
        params.status.currentHealthy == 0 ||
        params.status.currentHealthy - (variables.isReady ? 1 : 0) >= params.status.desiredHealthy
      message: >-
        another broker is not ready, so the rollout waits: if the new version repairs that broker,
        delete its pod and keep its volumes
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $name }}
  labels: {{- include "quipu.labels" . | nindent 4 }}
spec:
  policyName: {{ $name }}
  validationActions: [Deny]
  paramRef:
    name: {{ include "quipu.name" . | quote }}
    namespace: {{ quote .Release.Namespace }}
    parameterNotFoundAction: Allow
---
# When the last binding for budgets goes, the API server stops watching them until its restart. A
# later guard would see their old state. This policy matches no request, and outlives the release.
# https://github.com/kubernetes/kubernetes/issues/130887
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: keep.{{ $name }}
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
spec:
  failurePolicy: Ignore
  paramKind: {apiVersion: policy/v1, kind: PodDisruptionBudget}
  matchConstraints:
    resourceRules:
      - {apiGroups: [policy], apiVersions: [v1], operations: [CONNECT], resources: [poddisruptionbudgets]}
  validations:
    - expression: "true"
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: keep.{{ $name }}
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
spec:
  policyName: keep.{{ $name }}
  validationActions: [Audit]
  paramRef: {name: none, parameterNotFoundAction: Allow}
{{- end }}
