// Gives a history to etcd's validation, and checks that the validation rejects a falsified one.

package main

import (
	"errors"
	"fmt"
	"os"
	"slices"

	"github.com/anishathalye/porcupine"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/validate"
	"go.uber.org/zap"
)

type history struct {
	reports []report.ClientReport
	// The requests that took effect, in order. Without them, only linearizability is validated.
	persisted []model.EtcdRequest
	// Whether each revision changes only one key.
	hasUniqueRevisions bool
}

func (h history) check(log *zap.Logger) error {
	found := h.validate(log)
	if err := found.Error(); err != nil {
		return err
	}

	// For etcd, a part that did not run is no error.
	parts := []validate.ResultStatus{found.Linearization.Status}
	if len(h.persisted) > 0 {
		parts = append(parts, found.Watch.Status, found.Serializable.Status)
	}
	if slices.Contains(parts, validate.Unknown) {
		return errors.New("etcd has skipped a part; see driver.log")
	}
	return nil
}

func (h history) validate(log *zap.Logger) (found validate.RobustnessResult) {
	// etcd's model panics on some impossible histories.
	defer func() {
		if cause := recover(); cause != nil {
			found.Assumptions = validate.ResultFromError(fmt.Errorf("panic: %v", cause))
		}
	}()

	config := validate.Config{ExpectRevisionUnique: h.hasUniqueRevisions}
	return validate.ValidateAndReturnVisualize(log, config, h.reports, h.persisted, timeout)
}

// checkFalsified changes a valid history in two ways, and fails unless the validation notices both.
// The caller's history is spoiled afterwards.
func checkFalsified(h history) error {
	// etcd prints the events that it misses, which would look like a failure.
	stdout := os.Stdout
	os.Stdout = nil
	defer func() { os.Stdout = stdout }()

	// The watch comes first, because etcd validates only the watches of a linearizable history.
	h.dropWatchResponse()
	if h.validate(zap.NewNop()).Watch.Status != validate.Failure {
		return errors.New("the validation does not reject a watch that has lost events")
	}

	h.falsifyFirstWrite()
	if h.validate(zap.NewNop()).Linearization.Status != validate.Failure {
		return errors.New("the validation does not reject a write with a wrong revision")
	}

	fmt.Fprintln(stdout, "  control: the validation rejects two falsified versions of this history")
	return nil
}

// dropWatchResponse removes a response with events that is between two others.
func (h history) dropWatchResponse() {
	for _, client := range h.reports {
		for i, watch := range client.Watch {
			var withEvents []int
			for position, response := range watch.Responses {
				if len(response.Events) > 0 {
					withEvents = append(withEvents, position)
				}
			}

			if len(withEvents) >= 3 {
				second := withEvents[1]
				client.Watch[i].Responses = slices.Delete(watch.Responses, second, second+1)
				return
			}
		}
	}
}

// falsifyFirstWrite takes the first, because the validation tries all orders of the earlier ones.
func (h history) falsifyFirstWrite() {
	var first *porcupine.Operation
	for _, client := range h.reports {
		for i, op := range client.KeyValue {
			if isAcknowledgedChange(op) && (first == nil || op.Return < first.Return) {
				first = &client.KeyValue[i]
			}
		}
	}

	response := responseOf(*first)
	response.Revision += 1_000_000
	first.Output = response
}
