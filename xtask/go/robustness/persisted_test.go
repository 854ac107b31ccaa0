package main

import (
	"testing"

	"github.com/anishathalye/porcupine"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
)

func TestTheEarliestOfEqualPutsExplainsTheirRevision(t *testing.T) {
	put := model.PutOptions{Key: "compact_rev_key", Value: model.ToValueOrHash("1")}
	txn := model.TxnRequest{OperationsOnSuccess: []model.EtcdOperation{{Type: model.PutOperation, Put: put}}}

	event := model.WatchEvent{}
	event.Type = model.PutOperation
	event.Key = put.Key
	event.Value = put.Value
	event.Revision = firstChange

	watch := model.WatchOperation{Responses: []model.WatchResponse{{Events: []model.WatchEvent{event}}}}
	client := report.ClientReport{Watch: []model.WatchOperation{watch}}
	for _, calledAt := range []int64{20, 10, 30} {
		client.KeyValue = append(client.KeyValue, porcupine.Operation{
			Call:   calledAt,
			Input:  model.EtcdRequest{Type: model.Txn, Txn: &txn},
			Output: model.MaybeEtcdResponse{Error: "EOF"},
		})
	}

	h := history{reports: []report.ClientReport{client}}
	if err := h.derivePersisted(firstChange); err != nil {
		t.Fatal(err)
	}

	if kept := h.reports[0].KeyValue; len(kept) != 1 || kept[0].Call != 10 {
		t.Fatalf("expected only the call at 10, got %v", kept)
	}
}
