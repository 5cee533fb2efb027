package kafka

import (
	"errors"
	"slices"

	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/txn"
)

// ListTransactions lists the transactional ids that this node coordinates and that the user may describe.
//
//   - Clients ask all nodes, so a follower responds with an empty list.
//   - A regular expression is rejected if it is too complex, or takes too long to match against the existing ids.
func init() {
	register(requestType{
		key: kmsg.ListTransactions, minVersion: 0, maxVersion: 2,
		handle: reply(listTransactions),
		// The wire format, used to estimate a request's memory before decoding it.
		// Fields: filters for state, producer id, duration and transactional id.
		layout: []field{values(text), values(fixed(8)), fixed(8).since(1), text.since(2)},
	})
}

// transactionStates are the states that Kafka knows.
var transactionStates = []string{
	"Empty", "Ongoing", "PrepareCommit", "PrepareAbort", "CompleteCommit", "CompleteAbort", "Dead",
	"PrepareEpochFence",
}

// listTransactions handles ListTransactions, with its filters for state, producer id, duration and id pattern.
func listTransactions(s *session, r *kmsg.ListTransactionsRequest, resp *kmsg.ListTransactionsResponse) error {
	expression := orEmpty(r.TransactionalIDPattern)
	// Limit the CPU time of the client's regular expression, in proportion to the memory budget for transactional ids.
	pattern, err := limit.NewPattern(expression, patternSteps*s.Limits().Plan.Transactions)
	if err != nil {
		resp.ErrorCode = errorCode(err)
		return nil
	}
	states := map[string]bool{}
	for _, state := range r.StateFilters {
		if !states[state] && !slices.Contains(transactionStates, state) {
			resp.UnknownStateFilters = append(resp.UnknownStateFilters, state)
		}
		states[state] = true
	}
	slices.Sort(r.ProducerIDFilters)
	all, err := s.options.Coordinator.ListTransactions(&s.caller, func(d *txn.Description) bool {
		_, producerListed := slices.BinarySearch(r.ProducerIDFilters, d.Producer.ID)
		wantedProducer := producerListed || len(r.ProducerIDFilters) == 0
		wantedState := states[d.State.String()] || len(states) == 0
		if !wantedProducer || !wantedState || d.Age.Milliseconds() < r.DurationFilterMillis {
			return false
		}
		// Matching can be slow, so let other connections run.
		s.Meter.Yield()
		return expression == "" || pattern.Matches(d.ID)
	})
	if errors.Is(err, errcode.NotCoordinator) {
		resp.ErrorCode = s.nonCoordinatorListCode()
		return nil
	}
	if err != nil {
		return err
	}
	if err := pattern.Err(); err != nil {
		resp.ErrorCode = errorCode(err)
		return nil
	}
	size := 0
	for _, d := range all {
		size += len(d.ID)
		resp.TransactionStates = append(resp.TransactionStates,
			kmsg.ListTransactionsResponseTransactionState{
				TransactionalID:  d.ID,
				ProducerID:       d.Producer.ID,
				TransactionState: d.State.String(),
			})
	}
	// Count the response against the memory limit.
	return s.Meter.Take(limit.GrowthFactor * size)
}

// patternSteps limits the CPU time that ListTransactions spends on a client's regular expression. Matching may take
// this many steps for each byte of the memory budget for transactional ids, which by default is at most about 2 s.
const patternSteps = 8
