# Lets the worker stop the application during a restore in place, and start it again.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: holdfast
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: holdfast
rules:
  - apiGroups: [apps]
    resources: [deployments]
    resourceNames: [mind-api]
    verbs: [get, list, watch]
  - apiGroups: [apps]
    resources: [deployments/scale]
    resourceNames: [mind-api]
    verbs: [get, patch]
  - apiGroups: [""] # to wait until the terminating pods are gone
    resources: [pods]
    verbs: [list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: holdfast
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: holdfast }
subjects:
  - { kind: ServiceAccount, name: holdfast }
