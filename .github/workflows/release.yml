# Publishes a tag of `make release`. docs/contributing.md lists the credentials.
# One job builds everything without credentials, so nothing is published unless all of it could be built.
# Each registry has its own job. After a failure, run only the failed jobs again.
name: Release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]

permissions: {}

concurrency: release

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Compare the tag with the version
        run: |
          grep --quiet --line-regexp --fixed-strings "__version__ = \"${GITHUB_REF_NAME#v}\"" bus_kv/__init__.py || {
            echo "::error::$GITHUB_REF_NAME is not the version in bus_kv/__init__.py: make tags with make release"
            exit 1
          }
      - name: Check the code, and build the site
        run: make check docs
      - name: Build the wheel and the sdist, and run the demo from the wheel
        run: |
          make dist
          .venv/bin/python -m venv "$RUNNER_TEMP/user"
          "$RUNNER_TEMP/user/bin/pip" install --quiet "$(echo dist/*.whl)[node]"
          export PATH="$PATH:$PWD/.tools/bin"
          cd "$RUNNER_TEMP"
          user/bin/bus-kv demo
      - name: Build the npm package
        working-directory: clients/js
        run: npm pack --pack-destination "$RUNNER_TEMP"
      - name: Build the image
        run: |
          docker build --file deploy/Dockerfile --tag bus-kv .
          docker run --rm bus-kv --version
          docker save --output "$RUNNER_TEMP/image.tar" bus-kv
      - uses: actions/upload-artifact@v7
        with: { name: python, path: dist, if-no-files-found: error }
      - uses: actions/upload-artifact@v7
        with: { name: npm, path: "${{ runner.temp }}/bus-kv-*.tgz", if-no-files-found: error }
      - uses: actions/upload-artifact@v7
        with: { name: image, path: "${{ runner.temp }}/image.tar", if-no-files-found: error }
      - uses: actions/upload-pages-artifact@v5
        with: { path: build/docs/site, retention-days: 30 }

  wheel:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/download-artifact@v8
        with: { name: python, path: dist }
      - uses: pypa/gh-action-pypi-publish@release/v1
        with:
          password: ${{ secrets.PYPI_TOKEN }}
          # A failed job may have uploaded one of the two files.
          skip-existing: true
          # They need trusted publishing.
          attestations: false

  npm:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/download-artifact@v8
        with: { name: npm }
      - name: Publish the npm package
        env:
          NPM_TOKEN: ${{ secrets.NPM_TOKEN }}
        run: |
          registry=$(npm config get registry)
          npm config set "${registry#*:}:_authToken" "${NPM_TOKEN:?add the secret NPM_TOKEN}"
          npm publish ./bus-kv-*.tgz

  image:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/download-artifact@v8
        with: { name: image }
      - name: Publish the image
        env:
          REGISTRY: ${{ vars.REGISTRY }}
          REGISTRY_USER: ${{ secrets.REGISTRY_USER }}
          REGISTRY_TOKEN: ${{ secrets.REGISTRY_TOKEN }}
        run: |
          : "${REGISTRY_USER:?add the secret REGISTRY_USER}" "${REGISTRY_TOKEN:?add the secret REGISTRY_TOKEN}"
          docker login --username "$REGISTRY_USER" --password-stdin ${REGISTRY:+"${REGISTRY%%/*}"} <<<"$REGISTRY_TOKEN"
          image="${REGISTRY:-$REGISTRY_USER}/bus-kv:${GITHUB_REF_NAME#v}"
          docker load --input image.tar
          docker tag bus-kv "$image"
          docker push "$image"

  site:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      pages: write
      id-token: write
    environment:
      name: github-pages
      url: ${{ steps.pages.outputs.page_url }}
    steps:
      - id: pages
        uses: actions/deploy-pages@v5
