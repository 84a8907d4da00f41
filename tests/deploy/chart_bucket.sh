# shellcheck shell=bash disable=SC2154 # The parts of tests/deploy/run share variables.
# Tests the chart's values for the bucket, and runs a broker with a rendered directory bucket.

check_bucket() {
  local name
  check "the defaults have no bucket and no service account" refuses grep -qiE 'bucket|envFrom|kind: ServiceAccount|serviceAccountName' "$scratch/three.yaml"
  check_bucket_secrets
  check_workload_identity
  check_directory_bucket
  for name in stored restored federated shared; do
    check "the manifests of \"$name\" are valid for Kubernetes $KUBERNETES" quietly validate "$name"
  done
}

check_bucket_secrets() {
  local secrets=bucket.keySecret=key,bucket.credentialsSecret=cloud
  check "a bucket is rendered" render stored --set "bucket.url=s3://backups/logs,$secrets"
  check "the brokers get its URL" variable_is stored QUIPU_BUCKET s3://backups/logs
  check "and the variables of the Secret" pod_field_is cloud stored containers quipu envFrom 0 secretRef name
  check "and the key" pod_field_is key stored volumes bucket-key secret secretName
  check "which others cannot read" pod_field_is $((8#440)) stored volumes bucket-key secret defaultMode
  check "no other pod gets them" output_is 2 grep -cE '"(cloud|key)"' "$scratch/stored.yaml"
  check "an insecure release for a restore is rendered" render restored --set "$secrets,security.insecure=true"
  check "it has the key" pod_field_is key restored volumes bucket-key secret secretName
  check "but no URL" refuses grep -q 'QUIPU_BUCKET$' "$scratch/restored.yaml"
  refused "an unknown store" url bucket.url=ftp://backups
  refused "credentials in the URL" url bucket.url=s3://id:secret@backups
  refused "a misspelt value of the bucket" keysecret bucket.keysecret=key
  refused "a second volume with the key's name" "already in use" "$secrets" 'extraVolumes[0].name=bucket-key'
}

check_workload_identity() {
  check "a workload identity is rendered" render federated --set bucket.url=az://backups/logs \
    --set-json 'serviceAccount.annotations={"azure.workload.identity/client-id":"7"}' \
    --set-json 'podLabels={"azure.workload.identity/use":"true"}'
  check "its service account has the annotation" field_is 7 federated ServiceAccount/federated metadata annotations azure.workload.identity/client-id
  check "the brokers use the account" pod_field_is federated federated serviceAccountName
  check "and have the label" field_is true federated StatefulSet spec template metadata labels azure.workload.identity/use
  check "an existing service account is rendered" render accounted --set serviceAccount.name=mine
  check "the brokers use it" pod_field_is mine accounted serviceAccountName
  check "and the chart creates none" refuses grep -q "kind: ServiceAccount" "$scratch/accounted.yaml"
  refused "annotations for an existing service account" "either serviceAccount.name" serviceAccount.name=mine serviceAccount.annotations.a=b
  refused "a label of the chart" "in podLabels" 'podLabels.app\.kubernetes\.io/name=other'
}

check_directory_bucket() {
  local volume='extraVolumes[0].name=nfs,extraVolumes[0].persistentVolumeClaim.claimName=backups'
  local mount='extraVolumeMounts[0].name=nfs,extraVolumeMounts[0].mountPath=/mnt/backups'
  check "a directory bucket is rendered" render shared --set "$volume,$mount,bucket.url=/mnt/backups,bucket.keySecret=key"
  check "a broker with its variables takes a restore point" with_rendered_bucket
  refused "a directory without a volume" "all brokers share" "$volume" "$mount" bucket.url=/mnt/backups-2
  refused "a directory on a broker's own volume" "all brokers share" bucket.url=/var/lib/quipu/bucket
}

# Puts the key at the path at which Kubernetes would mount it.
with_rendered_bucket() {
  local pod=$scratch/shared-pod spec=(shared StatefulSet spec template spec) directory file
  directory=$(volumes get "${spec[@]}" containers quipu volumeMounts bucket-key mountPath)
  file=$(volumes get "${spec[@]}" volumes bucket-key secret items 0 path)
  mkdir -p "$pod$directory" "$pod/mnt/backups"
  printf '%032d\n' 7 >"$pod$directory/$file"
  QUIPU_BUCKET=$pod$(volumes get "${spec[@]}" containers quipu env QUIPU_BUCKET value) \
    QUIPU_BUCKET_KEY_FILE=$pod$(volumes get "${spec[@]}" containers quipu env QUIPU_BUCKET_KEY_FILE value) \
    takes_restore_point "$pod/data" && test -e "$pod/mnt/backups/owner"
}
