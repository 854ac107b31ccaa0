// Ends the process after a failure or a wrong reply, so that neither can pass for speed.

package main

import (
	"bytes"
	"log"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func expect[T comparable](what string, found, wanted T) {
	if found != wanted {
		log.Fatalf("%s is %v instead of %v", what, found, wanted)
	}
}

// expectText checks that a response contains a text at least that many times.
func expectText(response []byte, text string, times int) {
	if found := bytes.Count(response, []byte(text)); found < times {
		log.Fatalf("a response has %q %d times instead of %d: %.300q", text, found, times, response)
	}
}

// expectItem checks the name of a key, the size of its value, and that it is not after -revision.
func expectItem(item *mvccpb.KeyValue, name string, valueBytes int) {
	if string(item.Key) != name || len(item.Value) != valueBytes {
		log.Fatalf("found %s with %d bytes instead of %s with %d", item.Key, len(item.Value), name, valueBytes)
	}
	if *revision > 0 && item.ModRevision > *revision {
		log.Fatalf("a read at revision %d has %s of revision %d", *revision, name, item.ModRevision)
	}
}
