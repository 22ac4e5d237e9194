# Builds the files of a release and keeps them as an artifact of the run. It publishes nothing.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - uses: actions/setup-java@v6
        with:
          distribution: temurin
          java-version: "25"
      - run: ./run check migrations compatibility
      - name: Require a recorded release that matches the tag
        run: |
          version=$(.venv/bin/python -m scalable shell -v0 -c 'from scalable.metadata.versions import BUILD; print(BUILD)')
          if [[ $GITHUB_REF_TYPE == tag && $GITHUB_REF_NAME != "v$version" ]]; then
            echo "::error::This code is $version, not $GITHUB_REF_NAME. See 'Make a release' in .github/CONTRIBUTING.md."
            exit 1
          fi
          echo "VERSION=${version%+*}" >> "$GITHUB_ENV"
      - name: Build the wheels
        run: |
          python -m pip install --require-hashes --no-deps -r locks/build.txt
          python -m pip wheel --wheel-dir dist --no-deps --no-build-isolation . ./deploy/server
          ls dist/scalable_topics{,_server}-"$VERSION"-py3-none-any.whl
      - name: Build the chart
        run: |
          helm package deploy/helm/scalable-topics --destination dist
          helm show chart "dist/scalable-topics-$VERSION.tgz" | grep -Fx "appVersion: $VERSION"
      - name: Build the Flink source
        run: |
          mvn --batch-mode -f flink -DskipTests package
          grep -Fx "version=$VERSION" flink/target/maven-archiver/pom.properties
          cp flink/target/scalable-topics-flink.jar "dist/scalable-topics-flink-$VERSION.jar"
      - name: Build the image
        run: |
          docker build -f deploy/container/Containerfile -t "scalable-topics:$VERSION" .
          docker save --output "dist/scalable-topics-image-$VERSION.tar" "scalable-topics:$VERSION"
      - run: sha256sum scalable* > SHA256SUMS
        working-directory: dist
      - uses: actions/upload-artifact@v7
        with:
          name: scalable-topics-${{ env.VERSION }}
          path: dist
          if-no-files-found: error
