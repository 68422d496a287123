# See docs/guides/pipelines.md. tests/application/test_pipeline.py runs these steps.
name: Deploy with Cube
description: Build a compose project and deploy it to a Cube cluster, or manage a preview of it.

inputs:
  address:
    description: The nodes' addresses, which `cube app pipeline` prints as CUBE_ADDR.
    required: true
  ca:
    description: The cluster's CA certificate, which `cube app pipeline` prints as CUBE_CACERT.
    required: true
  token:
    description: CUBE_TOKEN for production, or CUBE_PREVIEW_TOKEN for a preview.
    required: true
  dotenv:
    description: The contents of `.env`, which a checkout lacks. Store them as a secret.
    default: ""
  files:
    description: The compose files, separated by spaces. Later files override earlier ones.
    default: compose.yaml
  build:
    description: Set this to false if no service has `build`.
    default: "true"
  preview:
    description: The name of a preview, such as shop-pr-12. Its data is replaced without asking.
    default: ""
  remove:
    description: Set this to true to delete the preview and its data.
    default: "false"

runs:
  using: composite
  steps:
    - name: Install Python
      id: python
      uses: actions/setup-python@v6
      with:
        python-version: "3.15"
        update-environment: false # the job's other steps keep their own Python

    - name: Install Cube
      shell: bash
      env:
        PYTHON: ${{ steps.python.outputs.python-path }}
      run: |
        "$PYTHON" -m venv "$RUNNER_TEMP/cube"
        "$RUNNER_TEMP/cube/bin/pip" install --quiet "$GITHUB_ACTION_PATH/../../.."

    - name: Deploy
      shell: bash
      # The compose file sees these variables, so their names must not clash with its own.
      env:
        CUBE_ADDR: ${{ inputs.address }}
        CUBE_TOKEN: ${{ inputs.token }}
        INPUT_CA: ${{ inputs.ca }}
        INPUT_DOTENV: ${{ inputs.dotenv }}
        INPUT_FILES: ${{ inputs.files }}
        INPUT_BUILD: ${{ inputs.build }}
        INPUT_PREVIEW: ${{ inputs.preview }}
        INPUT_REMOVE: ${{ inputs.remove }}
      run: |
        : "${CUBE_ADDR:?the input address is empty}" "${INPUT_CA:?the input ca is empty}"
        : "${CUBE_TOKEN:?the input token is empty; pull requests from forks get no secrets}"
        cube="$RUNNER_TEMP/cube/bin/cube"
        export CUBE_CACERT="$RUNNER_TEMP/cube/ca.crt"
        printf '%s\n' "$INPUT_CA" >"$CUBE_CACERT"

        if [ "$INPUT_REMOVE" = true ]; then
          # Exit code 4 means that the preview was never deployed, or is already gone.
          "$cube" rm --purge --yes "${INPUT_PREVIEW:?only a preview can be removed}" || [ $? = 4 ]
          exit
        fi

        read -ra files <<<"${INPUT_FILES//$'\n'/ }"
        options=()
        for file in "${files[@]}"; do options+=(-f "$file"); done
        if [ "$INPUT_BUILD" = true ]; then options+=(--build); fi
        if [ -n "$INPUT_PREVIEW" ]; then options+=(--project "$INPUT_PREVIEW" --yes); fi
        if [ -n "$INPUT_DOTENV" ]; then
          # Keep the secrets out of the build's context, and away from later steps.
          export CUBE_DOTENV="$RUNNER_TEMP/cube/dotenv"
          trap 'rm -f "$CUBE_DOTENV"' EXIT
          printf '%s\n' "$INPUT_DOTENV" >"$CUBE_DOTENV"
        fi
        "$cube" run "${options[@]}"
