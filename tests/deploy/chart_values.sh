# shellcheck shell=bash disable=SC2154,SC2034 # The parts of tests/deploy/run share variables.
# Tests values and versions whose form the chart must not trust.

check_values() {
  local tag
  for tag in 20261231 20261231235959 0 1.5 v1; do
    check "the tag $tag is taken from a file" has_image "quipu:$tag" --values <(echo "image: {tag: $tag}")
  done
  check "a tag that has lost digits is refused" refuses_with --set-string template x --set-json image.tag=1234e56
  check "a version with build metadata gives a valid tag" with_version 1.0.0+a1 has_image quipu:1.0.0_a1
  check "and a valid label" field_is quipu-1.0.0_a1 x StatefulSet metadata labels helm.sh/chart
  check "a repeated variable is rendered" render x --set 'extraEnv[0].name=QUIPU_LOG_FORMAT,extraEnv[0].value=text' \
    --set memory=1GiB,fixedUser=false --is-upgrade
  check "once" output_is 1 grep -c QUIPU_LOG_FORMAT "$scratch/x.yaml"
  check "with the user's value" variable_is x QUIPU_LOG_FORMAT text
  check "the platform can assign the user" refuses grep -qE 'runAs(User|Group)|fsGroup:' "$scratch/x.yaml"
  check "a given memory is set" variable_is x QUIPU_MEMORY 1GiB
  check "and otherwise follows the container" refuses grep -q QUIPU_MEMORY "$scratch/three.yaml"
}

has_image() { render x "${@:2}" && pod_field_is "$1" x containers quipu image; }

# with_version VERSION COMMAND...: runs the command with a package of the chart.
with_version() {
  quietly helm package "$chart" --version "$1" --app-version "$1" --destination "$scratch" &&
    chart=$scratch/quipu-$1.tgz "${@:2}"
}
