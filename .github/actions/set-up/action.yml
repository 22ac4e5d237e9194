name: Set up
description: Installs Python and Java, and restores the downloads of earlier runs.

runs:
  using: composite
  steps:
    - uses: actions/setup-python@v7
      with:
        python-version-file: .python-version
    - uses: actions/setup-java@v6
      with:
        distribution: temurin
        java-version: "25"
    - uses: actions/cache@v6
      with:
        path: |
          ~/.cache/uv
          ~/.cache/rattler
          ~/.cache/scalable-topics
          ~/.m2/repository
          ~/.npm
        key: downloads-${{ github.job }}-${{ strategy.job-index }}-${{ hashFiles('locks/**', 'launch/**', 'flink/pom.xml') }}
        restore-keys: downloads-${{ github.job }}-${{ strategy.job-index }}-
