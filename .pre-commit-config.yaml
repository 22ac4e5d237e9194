# The hook uses the tool versions that requirements-dev.txt pins.
repos:
  - repo: local
    hooks:
      - id: check
        name: Formatting, lint and import contracts
        entry: ./run check format lint imports
        language: system
        types: [python]
        pass_filenames: false
