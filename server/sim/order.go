package sim

import (
	"slices"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/share"
)

// This file extends the model of share groups with these guarantees of docs/internals/order-by-key.md:
//
//   - A job is delivered only when each earlier job of its key was accepted or has lost its record. If the group does not
//     block on failures, an earlier job may also have failed.
//   - Two jobs of one key are never locked together within a term, nor across terms by the receipt of an HTTP worker.

// withOrderings returns the settings of a set of groups three times: without order by key, and with it, so that each of
// the groups blocks on failures in one set, and continues in the other.
func withOrderings(groups []share.Settings) []share.Settings {
	all := slices.Clone(groups)
	for blocking := range 2 {
		for i, s := range groups {
			s.Ordering = share.Ordering{ByKey: true, BlockOnFailure: i%2 == blocking}
			all = append(all, s)
		}
	}
	return all
}

// sameKey returns the other records of j's partition with the same key, if j's group orders them.
func sameKey(w *world, j job) (others []*record) {
	p := w.modelOf(j.partition)
	own := p.at(j.offset)
	if !shareSettings[j.group].Ordering.ByKey || own == nil || own.key == "" {
		return nil
	}
	for _, r := range p.records {
		if r.key == own.key && r != own {
			others = append(others, r)
		}
	}
	return others
}

// locksOfKey returns the node's unexpired locks on the other jobs with j's key, if j's group orders them.
func locksOfKey(n *node, j job) (locks []*lock) {
	for _, r := range sameKey(n.world, j) {
		locks = append(locks, n.locks[job{j.group, j.partition, r.offset}]...)
	}
	return slices.DeleteFunc(locks, func(l *lock) bool { return n.now >= l.until })
}

// checkTurn checks that it was j's turn when the request locked it. It runs at delivery, when all earlier decisions have
// been committed.
func checkTurn(n *node, req *shareRequest, j job) {
	if !n.modelIsCurrent() {
		return
	}
	blocks := shareSettings[j.group].Ordering.BlockOnFailure
	for _, r := range sameKey(n.world, j) {
		other := job{j.group, j.partition, r.offset}
		s := n.jobs[other]
		if s.outcome == share.Accept && r.offset < j.offset {
			n.stats.Jobs.Predecessors++
		}
		if s.outcome == share.Accept || n.mayBeRemoved(r) {
			continue
		}
		receipt := n.reservationUpTo(other, req.lastReservation)
		if receipt.holder != "" && req.lockedAt < receipt.until && s.outcome == 0 {
			n.failRun("node %d delivers %v while %s has a receipt for offset %d with the same key",
				n.id, j, receipt.holder, r.offset)
		}
		failed := n.hasFailed(other)
		// A redrive adds a reservation. If it came after the lock, the job had failed until then.
		redrivenSince := s.redrivenAtEvent >= req.beganAtEvent && s.reservations[len(s.reservations)-1] != receipt
		switch {
		case r.offset > j.offset:
		case !blocks && (failed || redrivenSince):
			n.stats.Jobs.FailedPredecessors++
		case s.outcome == share.Reject || s.output == deadLetter:
			n.failRun("node %d delivers %v, whose key the failed job at offset %d blocks", n.id, j, r.offset)
		default:
			n.failRun("node %d delivers %v before offset %d with the same key: %+v", n.id, j, r.offset, s)
		}
	}
}

// unblockKeys does what an operator must do for a group that blocks on failures: it redrives the failed jobs, and forgets
// those that cannot be redriven because compaction has removed their records. The next call repeats what has failed.
func unblockKeys(n *node, caller *broker.Caller, group int) {
	if !shareSettings[group].Ordering.BlockOnFailure {
		return
	}
	n.tasks.running.purpose = &shareRequest{group: group}
	result, _ := broker.Call(caller, api.RedriveJobs, api.JobQuery{Group: shareGroupName(group)})
	for _, p := range result.Removed.Partitions {
		for _, removed := range p.Ranges {
			for offset := removed.First; offset <= removed.Last && removed.State != share.Expired.String(); offset++ {
				query := api.JobQuery{Group: shareGroupName(group), Topic: p.Topic, Partition: &p.Partition, Offset: &offset}
				_, _ = broker.Call(caller, api.ForgetJobs, api.JobsToForget{JobQuery: query})
			}
		}
	}
}
