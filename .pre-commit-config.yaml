# The hook uses the tool versions that locks/dev.in and launch/check.py pin.
repos:
  - repo: local
    hooks:
      - id: check
        name: Formatting, lint and import contracts
        entry: ./run check format lint imports
        language: system
        types_or: [python, javascript, css]
        pass_filenames: false
