#!/bin/sh
# Creates certificates in the current folder for a federation with [server.tls]: a certificate authority (CA), a
# coordinator, a worker and an operator. For the required fields, see "Use your own certificate authority" in
# docs/how-to/access-control.md.
set -eu
umask 077

openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 3650 -subj "/CN=our authority" \
  -addext basicConstraints=critical,CA:TRUE,pathlen:0 -addext keyUsage=critical,keyCertSign,cRLSign \
  -keyout ca.key -out ca.pem

# issue NAME EXTENDED-KEY-USAGE SUBJECT-ALTERNATIVE-NAMES
issue() {
  openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj "/CN=$1" -keyout "$1.key" -out "$1.csr"
  printf 'basicConstraints=critical,CA:FALSE\nkeyUsage=critical,digitalSignature\nextendedKeyUsage=%s\nsubjectAltName=%s\n' \
    "$2" "$3" > "$1.ext"
  openssl x509 -req -in "$1.csr" -CA ca.pem -CAkey ca.key -CAcreateserial -days 90 -extfile "$1.ext" -out "$1.pem"
  rm "$1.csr" "$1.ext"
}

issue coordinator serverAuth "DNS:localhost,IP:127.0.0.1,URI:raflora:coordinator:fl:fl"
issue gpu1 clientAuth "URI:raflora:worker:clinic-a.gpu1:clinic-a"
issue eve clientAuth "URI:raflora:operator:eve:eve"
