#!/usr/bin/env bash
# install.sh DIR
#
# Installs the Python, Go and JavaScript clients into DIR, and lints, type-checks and builds the programs that use them.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
mkdir -p "$1"
cd "$1"
cp "$here"/{subscribe.*,transact.py,go.mod,go.sum} .

python3 -m venv venv
venv/bin/pip install --quiet aiokafka==0.15.0 confluent-kafka==2.16.2 kafka-python==3.0.13 mypy==2.5.0 ruff==0.17.8
venv/bin/ruff check --line-length 120 subscribe.py transact.py
venv/bin/mypy --strict --ignore-missing-imports subscribe.py transact.py

go vet subscribe.go
go build -o subscribe-go subscribe.go

npm install --silent --prefix . kafkajs@2.2.4 typescript@5.9 @types/node@20 oxlint@1
npx oxlint --deny-warnings subscribe.mts
npx tsc --strict --module nodenext --target es2022 --skipLibCheck subscribe.mts
