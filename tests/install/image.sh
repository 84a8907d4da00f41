# shellcheck shell=bash disable=SC2154,SC2034 # The parts of tests/install/run share variables.
# Builds the image with buildah, which needs no container engine, and runs its entry point with its
# user and environment. tests/deploy/containers.sh tests the image with Docker Engine.

try_image() {
  local root entry_point user environment
  require "the image is built" build_image || return 0
  check "its labels name the version and the commit" has_release_labels
  check "it has Mozilla's CA roots" has_public_root
  # An engine provides /etc/hosts. The programs must not depend on the modules in nsswitch.conf.
  echo "127.0.0.1 localhost" >"$root/etc/hosts"
  echo "hosts: absent" >"$root/etc/nsswitch.conf"
  quipu=(in_image)
  check "its temporary directory is writable" quietly in_image cert init /tmp/ca --node localhost
  # The webhook has no certificate of a public CA, so add its CA to the image's roots.
  cat "$root/tmp/ca/ca.crt" >>"$root/etc/ssl/certs/ca-certificates.crt" || true
  require "a broker starts" serve enter_image server --node-id 1 || return 0
  exercise /tmp/lake "$root"
  check "the broker verifies an HTTPS webhook with the image's roots" delivers_to_webhook
  check "the broker stops" stop_broker
}

private_buildah() { buildah --root "$PWD/storage" --runroot "$PWD/run" --storage-driver vfs "$@"; }
image_setting() { private_buildah inspect --type image quipu | jq --raw-output ".OCIv1.config.$1"; }

build_image() {
  debian_program buildah &&
    quietly private_buildah build --isolation chroot --tag quipu --build-arg QUIPU_BUILD_COMMIT=0123abcd \
      --file "$repository/deploy/Dockerfile" "$repository/target/image" &&
    root=$(private_buildah mount "$(private_buildah from --pull-never quipu)") || return 1
  entry_point=$(image_setting 'Entrypoint[0]')
  user=$(image_setting User)
  mapfile -t environment < <(image_setting 'Env[]')
  mkdir -p "$root/proc" "$root/dev"
  # Every engine provides these devices. The static programs read their random numbers from them.
  mknod -m 666 "$root/dev/random" c 1 8 && mknod -m 666 "$root/dev/urandom" c 1 9
}

has_release_labels() {
  local label='Labels["org.opencontainers.image.'
  [ "quipu $(image_setting "${label}version\"]")" = "$("$root/quipu" -V)" ] &&
    [ "$(image_setting "${label}revision\"]")" = 0123abcd ]
}

has_public_root() {
  local subjects
  subjects=$(openssl storeutl -noout -text -certs "$root/etc/ssl/certs/ca-certificates.crt")
  [[ $subjects == *"ISRG Root X1"* ]]
}

# enter_image ARGUMENTS...: replaces this shell with the entry point, so that it receives signals.
enter_image() {
  exec env -i "${environment[@]}" unshare --mount-proc="$root/proc" \
    chroot --userspec="$user" "$root" "$entry_point" "$@"
}

in_image() { (enter_image "$@"); }

delivers_to_webhook() {
  local port webhook
  port=$(free_port)
  timeout 60 python3 "$repository/tests/install/webhook.py" "$port" "$root/tmp/ca/nodes/localhost" >delivered &
  webhook=$!
  quietly client push create orders --url "https://localhost:$port/" || kill "$webhook"
  echo '{"order":1001}' | quietly client produce orders
  wait "$webhook" && grep -q '"order"' delivered
}
