#!/usr/bin/env bash
# security.sh EXECUTIONS [TARGET...]: like run.sh, for the parsers of redrive-security. The targets that compute
# signatures or keys get a fifth of the inputs. Needs OpenSSL and a C++ compiler.
set -euo pipefail
cd "$(dirname "$0")"
executions=${1:?usage: security.sh EXECUTIONS [TARGET...]}
shift
all=(properties jaas token aws proxy http scram certificate keystore)
targets=("$@")
if [ ${#targets[@]} -eq 0 ]; then targets=("${all[@]}"); fi
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$PWD/target}/security
# The manifest has flags for one package, which stable cargo accepts only with this.
RUSTC_BOOTSTRAP=1 cargo build --quiet --manifest-path security/Cargo.toml

fixtures=../../tools/tests/fixtures
seeds=$(mktemp -d)
trap 'rm -rf "$seeds"' EXIT
mkdir -p artifacts "${all[@]/#/$seeds/}"
# seed TARGET: saves standard input.
seed() { cat >"$(mktemp -p "$seeds/$1")"; }
text() { printf '%b' "$2" | seed "$1"; }

text properties '\xef\xbb\xbfsasl.username=a\r\n# b\n\xc2\xa0sasl.password=hunter2\xc2\xa0\n'
text properties 'sasl.jaas.config=M required password="hunter2";\nacks=1'
text jaas 'a.M required /* b */ username=a\xc2\xa0password="\\\x3101\\n"; // c'
text token '{"access_token":"e30.eyJleHAiOjF9.c2ln","expires_in":"60"}'
text token '\xff\xfea\x00b\x00'
text aws '[profile ops] # a\nregion = b ; c\ns3 =\n  d = e\n[ops]\nf=g'
text aws '{"Credentials":{"AccessKeyId":"a","SecretAccessKey":"b","Expiration":"2100-01-01T00:00:00Z"}}'
text proxy '127.0.0.1\n.a.test,10.0.0.0/8,::1\nhttp://a:b%40@[::1]:3128/'
text http 'HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\n{}\r\n0\r\n\r\n'
text http 'HTTP/1.0 401 No\r\nContent-Length: 2\r\n\r\n{}'
text scram 'r=nonce1,s=c2FsdA==,i=4096'

declare -A certificates
while read -r name der; do certificates[$name]=$der; done <$fixtures/chains/certificates.txt
grep -h '^[a-z]' $fixtures/chains/*cases.txt | while read -r trusted sent _; do
  for name in ${sent//,/ } ${trusted%%,*}; do echo "${certificates[$name]}"; done | base64 -d | seed certificate
done

cp $fixtures/tls/{ca.der,ca.jceks,ca.pem,keytool.jks,node-sec1-3des.key} "$seeds/keystore"
for name in node ed25519; do openssl pkey -in $fixtures/tls/$name.key -outform DER | seed keystore; done
# One iteration, because the fixtures' thousands would take all the time.
cheap=(-iter 1 -passout pass:hunter2 -provider legacy -provider default)
for cipher in -v2=aes256 -v1=PBE-SHA1-3DES -v1=PBE-SHA1-RC2-40 -v1=PBE-MD5-DES; do
  openssl pkcs8 -topk8 -in $fixtures/tls/node.key -outform DER "$cipher" "${cheap[@]}" | seed keystore
done
for cipher in NONE aes-256-cbc; do
  openssl pkcs12 -export -in $fixtures/tls/node.pem -inkey $fixtures/tls/node.key -certpbe $cipher "${cheap[@]}" | seed keystore
done

for target in "${targets[@]}"; do
  mkdir -p "corpus/$target"
  log=$seeds/$target.log
  case $target in
  certificate | keystore | scram) runs=$((executions / 5)) ;;
  *) runs=$executions ;;
  esac
  if ! FUZZ_TARGET=$target "$CARGO_TARGET_DIR/debug/security" "corpus/$target" "$seeds/$target" -runs="$runs" -max_len=8192 \
    -rss_limit_mb=1024 -timeout=60 -print_final_stats=1 -artifact_prefix="artifacts/$target-" >"$log" 2>&1; then
    tail -30 "$log" >&2
    exit 1
  fi
  count=$(sed -n 's/^stat::number_of_executed_units: *//p' "$log")
  edges=$(sed -n 's/.*DONE *cov: \([0-9]*\).*/\1/p' "$log")
  echo "fuzz: $target: $count executions, $edges edges, no fault"
done
