// Connects etcd's Go client, with the certificate and the login that the options name.

package main

import (
	"crypto/tls"
	"crypto/x509"
	"os"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// connect returns a client with one connection to each node. It uses them in turn.
func connect(nodes ...string) *clientv3.Client {
	config := clientv3.Config{Endpoints: nodes, DialTimeout: requestTimeout, Logger: zap.NewNop()}
	if *tlsDir != "" {
		config.TLS = tlsConfig(*tlsDir)
	}
	if *user != "" {
		config.Username = *user
		config.Password = password
	}
	return must(clientv3.New(config))
}

func tlsConfig(dir string) *tls.Config {
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(must(os.ReadFile(dir + "/ca.crt")))
	own := must(tls.LoadX509KeyPair(dir+"/tls.crt", dir+"/tls.key"))
	return &tls.Config{RootCAs: roots, Certificates: []tls.Certificate{own}}
}
