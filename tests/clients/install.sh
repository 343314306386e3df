#!/usr/bin/env bash
# install.sh DIR
#
# Installs the Python, Go and JavaScript clients into DIR, and lints, type-checks and builds the programs that use them.
# Needs Python 3.15, Go 1.27 and Node.js 26.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
mkdir -p "$1"
cd "$1"
cp "$here"/{subscribe.*,transact.py,go.mod,go.sum} .

python3 -m venv venv
venv/bin/pip install --quiet aiokafka==0.15.0 confluent-kafka==2.16.2 kafka-python==3.0.13 mypy==2.5.0 ruff==0.17.8
venv/bin/ruff check --target-version py315 --line-length 120 subscribe.py transact.py
venv/bin/mypy --strict --ignore-missing-imports subscribe.py transact.py

go vet subscribe.go
go build -o subscribe-go subscribe.go

npm install --silent --prefix . kafkajs@2.2.4 typescript@7.1 @types/node@26 oxlint@1
npx oxlint --deny-warnings subscribe.mts
npx tsc --strict --module nodenext --target esnext --types node --skipLibCheck subscribe.mts
