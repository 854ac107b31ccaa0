// Finds the request behind each revision. etcd's own driver reads that from etcd's log files.
//
// An acknowledged write names its revision. Watch events and reads explain only the other
// revisions: those of unanswered writes and of revoked leases. Once each revision is explained, the
// remaining unanswered writes had no effect.

package main

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"slices"

	"github.com/anishathalye/porcupine"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
)

// A client can compact the revision of an unanswered write before any client has seen it.
var errUnseenRevision = errors.New("no client has seen revision")

// An empty store has revision 1.
const firstChange = 2

// A keyValue identifies a put, because the traffic writes unique values. Only Kubernetes' compactor
// repeats an unanswered put, with a condition that lets at most one attempt succeed.
type keyValue struct {
	key   string
	value model.ValueOrHash
}

type operationID struct {
	client   int
	calledAt int64
}

type keyState struct {
	lease       int64
	modRevision int64
}

type derivation struct {
	// What the clients know about each revision.
	acknowledged map[int64]model.EtcdRequest
	events       map[int64][]model.WatchEvent
	reads        map[int64][]keyValue
	lastCall     map[int64]int64

	// The candidates for revisions that no write has named. Deletions include revocations.
	unansweredPuts          map[keyValue]porcupine.Operation
	unansweredDeletions     []porcupine.Operation
	acknowledgedRevocations []porcupine.Operation

	// Requests that create no revision.
	grants                []model.EtcdRequest
	unansweredCompactions []model.EtcdRequest

	// What follows from the revisions that are explained so far.
	keys          map[string]keyState
	mayHaveEffect map[operationID]bool
	// The revision that an unanswered write has created, if that is certain.
	revisionOf map[operationID]int64
}

// derivePersisted also removes the requests without an effect. After an error, nothing has changed.
func (h *history) derivePersisted(lastRevision int64) error {
	d, err := newDerivation(h.reports)
	if err != nil {
		return err
	}

	var changes []model.EtcdRequest
	for revision := int64(firstChange); revision <= lastRevision; revision++ {
		request, err := d.explain(revision)
		if err != nil {
			return err
		}

		changes = append(changes, request)
		for _, put := range putsOf(request) {
			d.keys[put.Key] = keyState{lease: put.LeaseID, modRevision: revision}
		}
	}

	// An unanswered compaction may have happened at any later time.
	h.persisted = slices.Concat(d.grants, changes, d.unansweredCompactions)
	h.reports = slices.Clone(h.reports)
	for i, client := range h.reports {
		h.reports[i].KeyValue = d.withOutcomes(client.KeyValue)
	}
	return nil
}

func newDerivation(reports []report.ClientReport) (*derivation, error) {
	d := &derivation{
		acknowledged:   map[int64]model.EtcdRequest{},
		events:         map[int64][]model.WatchEvent{},
		reads:          map[int64][]keyValue{},
		lastCall:       map[int64]int64{},
		unansweredPuts: map[keyValue]porcupine.Operation{},
		keys:           map[string]keyState{},
		mayHaveEffect:  map[operationID]bool{},
		revisionOf:     map[operationID]int64{},
	}

	for _, client := range reports {
		for _, op := range client.KeyValue {
			if isUnanswered(op) {
				d.addUnanswered(op)
			} else if err := d.addAcknowledged(op); err != nil {
				return nil, err
			}
		}

		for _, watch := range client.Watch {
			for _, response := range watch.Responses {
				d.addEvents(response.Events)
			}
		}
	}

	byCall := func(a, b porcupine.Operation) int { return cmp.Compare(a.Call, b.Call) }
	slices.SortFunc(d.unansweredDeletions, byCall)
	return d, nil
}

func (d *derivation) addAcknowledged(op porcupine.Operation) error {
	response := responseOf(op)
	if response.Range != nil || response.Txn != nil {
		d.lastCall[response.Revision] = max(d.lastCall[response.Revision], op.Call)
	}
	if response.Range != nil {
		d.addRead(response.Range.KVs)
	}
	if response.Txn != nil {
		for _, result := range response.Txn.Results {
			d.addRead(result.KVs)
		}
	}

	switch request := requestOf(op); {
	case request.Type == model.LeaseGrant:
		d.grants = append(d.grants, request)
	case request.Type == model.LeaseRevoke:
		// Its response does not say whether it has created a revision.
		d.acknowledgedRevocations = append(d.acknowledgedRevocations, op)
	case isAcknowledgedChange(op):
		revision := response.Revision
		if _, isTaken := d.acknowledged[revision]; isTaken {
			return fmt.Errorf("two writes have revision %d", revision)
		}
		d.acknowledged[revision] = request
	}
	return nil
}

func (d *derivation) addUnanswered(op porcupine.Operation) {
	request := requestOf(op)
	puts := putsOf(request)

	switch {
	case request.Type == model.Compact:
		d.unansweredCompactions = append(d.unansweredCompactions, request)
		d.mayHaveEffect[idOf(op)] = true
	case len(puts) > 0:
		for _, put := range puts {
			// The earliest attempt can take effect whenever a later one can.
			written := keyValue{put.Key, put.Value}
			if other, isRepeated := d.unansweredPuts[written]; !isRepeated || op.Call < other.Call {
				d.unansweredPuts[written] = op
			}
		}
	case request.Type == model.LeaseRevoke, request.Type == model.Txn && !request.IsRead():
		d.unansweredDeletions = append(d.unansweredDeletions, op)
	}
}

// addRead notes the puts that a read has seen. A compaction may have hidden them from all watches.
func (d *derivation) addRead(found []model.KeyValue) {
	for _, kv := range found {
		d.reads[kv.ModRevision] = append(d.reads[kv.ModRevision], keyValue{kv.Key, kv.Value})
	}
}

// addEvents keeps the longest list for each revision, because some watches see only some keys.
func (d *derivation) addEvents(events []model.WatchEvent) {
	byRevision := map[int64][]model.WatchEvent{}
	for _, event := range events {
		byRevision[event.Revision] = append(byRevision[event.Revision], event)
	}

	for revision, list := range byRevision {
		if len(list) > len(d.events[revision]) {
			d.events[revision] = list
		}
	}
}

func (d *derivation) explain(revision int64) (model.EtcdRequest, error) {
	if request, isKnown := d.acknowledged[revision]; isKnown {
		return request, nil
	}

	for _, read := range d.reads[revision] {
		if op, isKnown := d.unansweredPuts[read]; isKnown {
			d.mayHaveEffect[idOf(op)] = true
			d.revisionOf[idOf(op)] = revision
			return requestOf(op), nil
		}
	}

	events := d.events[revision]
	if len(events) == 0 {
		return model.EtcdRequest{}, fmt.Errorf("%w %d", errUnseenRevision, revision)
	}
	causes := d.possibleCauses(events)
	if len(causes) == 0 {
		return model.EtcdRequest{}, fmt.Errorf("no request explains revision %d", revision)
	}

	// Deletions of one key are alike, and the earliest can take effect whenever a later one can.
	// A put is the only cause anyway.
	if !slices.ContainsFunc(causes, isRevocation) {
		causes = causes[:1]
		d.revisionOf[idOf(causes[0])] = revision
	}

	for _, op := range causes {
		d.mayHaveEffect[idOf(op)] = true
	}
	return requestOf(causes[0]), nil
}

// possibleCauses returns the operations that fit the events of one revision, acknowledged ones first.
func (d *derivation) possibleCauses(events []model.WatchEvent) (causes []porcupine.Operation) {
	for _, event := range events {
		if event.Type == model.PutOperation {
			if op, isKnown := d.unansweredPuts[keyValue{event.Key, event.Value}]; isKnown {
				causes = append(causes, op)
			}
			return causes
		}
	}

	for _, op := range slices.Concat(d.acknowledgedRevocations, d.unansweredDeletions) {
		if _, isUsed := d.revisionOf[idOf(op)]; !isUsed && d.couldDelete(op, events) {
			causes = append(causes, op)
		}
	}
	return causes
}

func (d *derivation) couldDelete(op porcupine.Operation, events []model.WatchEvent) bool {
	request := requestOf(op)
	event := events[0]
	before := d.keys[event.Key]

	if request.Type == model.LeaseRevoke {
		revisionFits := isUnanswered(op) || responseOf(op).Revision == event.Revision
		return revisionFits && request.LeaseRevoke.LeaseID == before.lease
	}

	conditions := request.Txn.Conditions
	succeeds := len(conditions) == 0 || conditions[0].ExpectedRevision == before.modRevision
	return succeeds && len(events) == 1 && request.Txn.OperationsOnSuccess[0].Delete.Key == event.Key
}

// withOutcomes drops the operations without an effect, and gives the others their revisions. etcd
// does that only for watched puts, and five uncertain writes can make its validation time out.
// These steps only rule out orders, so they cannot make a wrong history linearizable.
func (d *derivation) withOutcomes(operations []porcupine.Operation) (kept []porcupine.Operation) {
	for _, op := range operations {
		if isUnanswered(op) && !d.mayHaveEffect[idOf(op)] {
			continue
		}

		if revision, isKnown := d.revisionOf[idOf(op)]; isKnown {
			op.Output = model.MaybeEtcdResponse{Persisted: true, PersistedRevision: revision}
			op.Call = max(op.Call, d.earliestTime(revision))
			// It may have taken effect after its client gave up.
			op.Return = math.MaxInt64
		}
		kept = append(kept, op)
	}
	return kept
}

// earliestTime is right after the last call that was answered at an older revision. If the
// validation tried a write before such a read, it would try all subsets of the later reads in vain.
func (d *derivation) earliestTime(revision int64) (earliest int64) {
	for older := range revision {
		earliest = max(earliest, d.lastCall[older]+1)
	}
	return earliest
}

// isAcknowledgedChange says whether the operation is a transaction that has created a revision.
// etcd's model records plain puts and deletions as transactions too.
func isAcknowledgedChange(op porcupine.Operation) bool {
	reply := responseOf(op).Txn
	if isUnanswered(op) || reply == nil || reply.Failure {
		return false
	}

	hasDeleted := func(part model.EtcdOperationResult) bool { return part.Deleted > 0 }
	return len(putsOf(requestOf(op))) > 0 || slices.ContainsFunc(reply.Results, hasDeleted)
}

func putsOf(request model.EtcdRequest) (puts []model.PutOptions) {
	if request.Type != model.Txn {
		return nil
	}

	for _, part := range request.Txn.OperationsOnSuccess {
		if part.Type == model.PutOperation {
			puts = append(puts, part.Put)
		}
	}
	return puts
}

func requestOf(op porcupine.Operation) model.EtcdRequest {
	return op.Input.(model.EtcdRequest)
}

func responseOf(op porcupine.Operation) model.MaybeEtcdResponse {
	return op.Output.(model.MaybeEtcdResponse)
}

func isUnanswered(op porcupine.Operation) bool {
	return responseOf(op).Error != ""
}

func isRevocation(op porcupine.Operation) bool {
	return requestOf(op).Type == model.LeaseRevoke
}

func idOf(op porcupine.Operation) operationID {
	return operationID{client: op.ClientId, calledAt: op.Call}
}
