# For a tag of scripts/release.py: run the gate and the full run. Then build and test the packages, and attach them
# to this run. Nothing is published.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  full:
    uses: ./.github/workflows/full.yml

  packages:
    needs: [ci, full]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - run: ./scripts/e2e packages
      - name: Check that the tag names the version that was built
        run: test -f "dist/raftkv-${GITHUB_REF_NAME#v}.tar.gz"
      - uses: actions/upload-artifact@v7
        with:
          name: raftkv-${{ github.ref_name }}
          path: dist/
          if-no-files-found: error
