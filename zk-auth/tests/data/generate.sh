#!/usr/bin/env bash
# Regenerates the fixtures in this directory, except trust-store.pem. Needs OpenSSL 3.0 and Java 17.
set -euo pipefail
cd "$(dirname "$0")"
export LC_ALL=C.UTF-8
tmp=$(mktemp -d)
trap 'rm -r "$tmp"' EXIT
rm -f ./*.jks ./*.p12
p256=(ec -pkeyopt ec_paramgen_curve:P-256)

for ca in ca other-ca; do
    openssl req -x509 -newkey "${p256[@]}" -nodes -keyout "$tmp/$ca.key" -subj "/CN=$ca" \
        -days 36500 -out $ca.pem
done

# Arguments: name, CA, days, subjectAltName (empty for X.509 v1), key type.
leaf() {
    echo "subjectAltName=$4" >"$tmp/ext"
    openssl req -newkey "${@:5}" -nodes -keyout "$tmp/$1.key" -subj "/CN=$1" |
        openssl x509 -req -CA "$2.pem" -CAkey "$tmp/$2.key" -days "$3" -out "$tmp/$1.crt" \
            ${4:+-extfile "$tmp/ext"}
    cat "$tmp/$1.key" "$tmp/$1.crt" >"$1.pem"
}
leaf p256 ca 36500 DNS:localhost "${p256[@]}"
leaf p384 ca 36500 DNS:localhost,IP:127.0.0.1 ec -pkeyopt ec_paramgen_curve:P-384
leaf rsa ca 36500 DNS:localhost rsa:2048
leaf localhost ca 36500 "" "${p256[@]}"
leaf expired ca -1 DNS:localhost "${p256[@]}"
leaf foreign other-ca 36500 DNS:localhost "${p256[@]}"

pem() { { openssl "${@:3}" -in "$tmp/$1.key"; cat "$tmp/$1.crt"; } >"$1-$2.pem"; }
pem p256 pbes2 pkcs8 -topk8 -v2 aes256 -iter 2 -passout pass:pässwörd€
pem p256 3des pkcs8 -topk8 -v1 PBE-SHA1-3DES -iter 2 -passout pass:pässwörd€
pem p256 proc-type ec -aes128 -passout pass:changeit
pem p256 sec1 ec -no_public
pem rsa pkcs1 rsa -traditional

p12() { openssl pkcs12 -export -in "$1.pem" -certfile ca.pem -name "$1" -iter 2 "${@:2}"; }
p12 p256 -out p256-openssl.p12 -passout pass:pässwörd€
p12 p256 -out p256-legacy.p12 -passout pass:pässwörd€ -legacy
p12 p256 -out p256-empty.p12 -passout pass:

kt() {
    keytool -J-Dkeystore.pkcs12.{keyProtection,certProtection,mac}IterationCount=2 -noprompt "$@"
}
convert() {
    p12 "$1" -out "$tmp/in.p12" -passout pass:changeit
    kt -importkeystore -srckeystore "$tmp/in.p12" -srcstorepass changeit -srcalias "$1" \
        -destkeystore "$2" -deststoretype "$3" -deststorepass "$4" -destkeypass "${5:-$4}"
}
convert p256 p256.jks JKS pässwörd€
convert rsa rsa.jks JKS changeit
convert rsa rsa-keytool.p12 PKCS12 changeit
convert p384 p384-pkcs12.jks PKCS12 changeit
convert p256 key-password.jks JKS changeit different
convert p256 two-keys.jks JKS changeit
convert p384 two-keys.jks JKS changeit
kt -importcert -file ca.pem -keystore ca.jks -storetype JKS -storepass changeit
kt -importcert -file ca.pem -keystore ca.p12 -storetype PKCS12 -storepass changeit
# Java omits the public point from the EC keys that it generates.
for bits in 256 384; do
    kt -genkeypair -keyalg EC -groupname secp${bits}r1 -dname CN=localhost -validity 36500 \
        -keystore java-p$bits.jks -storetype JKS -storepass changeit -keypass changeit
done

# Each certificate is preceded by its subject as Java formats it.
subject() {
    printf '[req]\ndistinguished_name=dn\nstring_mask=%s\n[dn]\n' "${2:-utf8only}" >"$tmp/req.cnf"
    openssl req -x509 -config "$tmp/req.cnf" -key "$tmp/ca.key" -utf8 -days 36500 -subj "$1"
}
{
    subject '/DC=org/O=A, B/CN=bob/emailAddress=b@example.org'
    subject '/C=DE/ST=Berlin/L=Mitte/street=Weg 1/O=o/OU=one/OU=two/UID=u1/CN=all'
    subject '/O=o/UID=b+CN=a long name+OU=c'
    subject '/CN=a\+b=c;d<e>f"g\\h\/i'
    subject '/O=trailing  /OU=in  ner/CN=  leading'
    subject '/OU= /O=a#b/CN=#hash'
    subject '/O=Müller/CN=日本語 🦀'
    subject '/serialNumber=42/title=Dr/SN=Doe/GN=Jo/CN=x'
    subject '/CN=admin,O=corp'
    subject '/O=corp/CN=admin'
    subject '/CN=teletex_name' MASK:0x4
    subject '/CN=printable' MASK:0x2
} >"$tmp/subjects.pem"
java Subjects.java <"$tmp/subjects.pem" >subjects.txt
