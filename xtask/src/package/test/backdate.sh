# Lets the certificate in $certs/$name begin in 2020, and expire in $days days. So it is overdue,
# unlike any that `raft-cli certs` creates.
set -e
cd "$certs"
touch index
printf '[c]\ndatabase=index\nserial=serial\ncopy_extensions=copy\n[p]\nCN=supplied\n' > ca.cnf
openssl x509 -x509toreq -copy_extensions copyall -in "$name/tls.crt" -key "$name/tls.key" -out request
openssl ca -batch -notext -config ca.cnf -name c -policy p -md sha256 -rand_serial -outdir . \
  -cert ca/ca.crt -keyfile ca/ca.key -startdate 20200101000000Z -days "$days" -in request \
  -out "$name/tls.crt"
