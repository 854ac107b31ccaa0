// Imports the packages whose tests we run, so that `go mod tidy` keeps what those tests need.

package testserver

import (
	_ "k8s.io/apiserver/pkg/storage/cacher"
	_ "k8s.io/apiserver/pkg/storage/etcd3"
)
