package core

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/replication/watermark"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// This file keeps a standby's log fit for a disaster, and forms a new cluster from it when the disaster has come. See
// "Promotion" in docs/internals/standby.md.

// Errors of a promotion that was refused, and has changed nothing.
var (
	// ErrNoStandby says that the node is not one that can be promoted.
	ErrNoStandby = errors.New("this node is not a standby")
	// ErrIncompleteLog says that the node has only a part of the log, because it is still copying it.
	ErrIncompleteLog = errors.New("this standby has not finished copying the log")
	// ErrShorterRetention says that the standby would delete data that its cluster has kept.
	ErrShorterRetention = errors.New("this standby has a shorter retention than the voters")
	// ErrLeaderAlive says that the standby's cluster is working.
	ErrLeaderAlive = errors.New("this standby has just heard from a leader")
)

// CompleteLog describes a log from which a new cluster can be formed.
type CompleteLog struct {
	Cluster uint64
	// CommitIndex is an index up to which the log has all committed entries.
	CommitIndex uint64
	// UpToMillis is a time, in Unix milliseconds, before which the log has every acknowledged record, or 0.
	UpToMillis int64
	// TermID is the result of [catalog.Terms.IDAt] for CommitIndex.
	TermID uint64
}

// RecopyError is the error with which the core of a standby fails if it cannot continue with its log. The log is
// complete, and may be the only one outside the first site. So the caller must set it aside, start the node with an
// empty log (see [Identity.Rejoin]), and keep the old one until [Status.Complete] has reached its CommitIndex.
type RecopyError struct{ CompleteLog }

// Error implements error.
func (e *RecopyError) Error() string {
	return fmt.Sprintf("this standby is too far behind to continue after entry %d, and must copy the log again",
		e.CommitIndex)
}

// completeLog describes a log whose entries are committed up to commitIndex, or returns zero if no cluster can be
// formed from it. topics is the log's catalog, and cleaned says how far it has been cleaned.
func completeLog(st *state, cleaned watermark.State, topics *catalog.Reader, commitIndex uint64) CompleteLog {
	// Records may be missing from the segments because of the entries up to CleanedAsOf and TieredUpTo.
	requiredIndex := max(st.requiredIndex, cleaned.CleanedAsOf, cleaned.TieredUpTo)
	if planted.Bug("incomplete log promoted") {
		requiredIndex = 0
	}
	hasMetadata := topics.FullyLoaded() && !topics.Watermarks().ForgotAbortsAfter(cleaned.AbortsPurgedUpTo)
	if st.inStateTransfer() || commitIndex < requiredIndex || !hasMetadata {
		return CompleteLog{}
	}
	upToMillis, _ := topics.Clock().Time()
	return CompleteLog{
		Cluster: st.cluster, CommitIndex: commitIndex, UpToMillis: max(upToMillis, 0),
		TermID: topics.Lineage().Terms.IDAt(commitIndex),
	}
}

// completeUpTo describes this node's log as if it were committed up to commitIndex, or returns zero if it is
// incomplete.
func (c *Core) completeUpTo(commitIndex uint64) CompleteLog {
	if c.forgetsUnpurgedAborts() {
		return CompleteLog{} // a promotion would commit that entry
	}
	return completeLog(&c.state, c.watermarks.Current(), c.catalog.Reader(), commitIndex)
}

// durablyCompleteLog describes the log as a promotion would find it after a power failure, or returns zero if it could
// then be incomplete.
func (c *Core) durablyCompleteLog() CompleteLog {
	if slices.ContainsFunc(c.tail.pendingWrites, (*Write).Truncates) {
		return CompleteLog{}
	}
	return c.completeUpTo(min(c.durableCommit, c.visibleIndex, c.log.DurableIndex()))
}

// logToKeep describes the log if the node is a standby and the log is complete. Otherwise it returns zero.
func (c *Core) logToKeep() CompleteLog {
	if planted.Bug("standby discards its log") {
		return CompleteLog{}
	}
	if !c.isStandby() {
		return CompleteLog{}
	}
	return c.completeUpTo(c.visibleIndex)
}

// stopsToKeepLog is called before the node gives up its log. If that must be kept, it fails the core with a
// [*RecopyError], and returns true.
func (c *Core) stopsToKeepLog() bool {
	complete := c.logToKeep()
	if complete == (CompleteLog{}) {
		return false
	}
	c.fail(&RecopyError{complete})
	return true
}

// forgetsUnpurgedAborts reports whether the newest entries, once they are stored, could make the log unfit for a
// promotion, because batches of aborted transactions would look committed. The removal of such batches counts only if
// it is saved, because nobody could tell otherwise after a power failure.
func (c *Core) forgetsUnpurgedAborts() bool {
	return c.catalog.AbortsForgottenUpTo() > c.watermarks.Durable().AbortsPurgedUpTo
}

// mayBePromoted reports whether the node with this state is a standby, or a node of either site during a switch, when
// neither site has a majority by itself.
func (s *state) mayBePromoted() bool {
	list := &s.nodeList
	conf := s.latestConf()
	voters := peerIDs(slices.Concat(conf.GetVoters(), conf.GetVotersOutgoing()))
	switching := slices.ContainsFunc(voters, func(p PeerID) bool { return list.isStandby(p.Node()) })
	return s.inCluster() && list.mayJoin(s.self.Node()) && (list.isStandby(s.self.Node()) || switching)
}

// CheckPromotion returns [ErrNoStandby] or [ErrLeaderAlive] if the node must not be promoted in this mode now.
// Otherwise it describes the log, or returns zero if the log is incomplete.
func (c *Core) CheckPromotion(mode catalog.PromotionMode) (CompleteLog, error) {
	isDrill := mode != catalog.Takeover
	// A drill takes the node out of its cluster, which must not need its vote.
	if !c.state.mayBePromoted() || isDrill && (!c.isStandby() || c.switchingSites()) {
		return CompleteLog{}, ErrNoStandby
	}
	// After a start, leaderHeardTick is 0, so a leader has the same time to get in touch.
	leaderAlive := c.leads() || c.ticks-c.leaderHeardTick <= c.slowStepTicks()
	if planted.Bug("promotion beside a leader") {
		leaderAlive = false
	}
	if leaderAlive && !isDrill {
		return CompleteLog{}, ErrLeaderAlive
	}
	return c.completeUpTo(c.visibleIndex), nil
}

// checkRetention returns an error if a standby with the limits own would delete data that the voters keep, according to
// its catalog.
func checkRetention(own catalog.DefaultRetention, topics *catalog.Catalog) error {
	voters := topics.DefaultRetention()
	stored := topics.Reader().Config()
	deletesMore := stored.Retention(own).DeletesMoreThan(stored.Retention(voters))
	if isRecorded := voters != (catalog.DefaultRetention{}); !isRecorded || !deletesMore {
		return nil
	}
	return fmt.Errorf("%w, so it would delete data if it took over: restart it with %s",
		ErrShorterRetention, voters.Flags())
}

// pendingPromotion is the saved state of an unfinished promotion.
type pendingPromotion struct {
	mode      catalog.PromotionMode
	lastIndex uint64 // of the standby's last entry
}

// Promote turns the log of a standby into the log of a new cluster, whose only member is the same node. The result is
// like that of [Rebootstrap], but the time does not depend on the size of the log. The log must have just been opened
// with ManualCommit, and no core may use it. Call [Core.CheckPromotion] before stopping the standby's core.
// retention is the node's [Config.DefaultRetention].
//
// After [ErrNoStandby], [ErrIncompleteLog] and [ErrShorterRetention], the log's files are unchanged. After any error,
// the log must be opened again, and passed to [ResumePromotion].
func Promote(
	log *storage.Log, mode catalog.PromotionMode, retention catalog.DefaultRetention, rng *rand.Rand, now time.Time,
) error {
	st, err := decodeState(log.State().Data)
	if err != nil {
		return err
	}
	if !st.mayBePromoted() {
		return ErrNoStandby
	}
	if st.inStateTransfer() {
		return ErrIncompleteLog
	}
	last := log.LastPosition()
	st.commit = min(knownCommitIndex(log, &st), last.Index)
	topics, _, err := replayAll(log, st.commit)
	if err != nil {
		return err
	}
	if completeLog(&st, st.watermarks, topics.Reader(), st.commit) == (CompleteLog{}) {
		return ErrIncompleteLog
	}
	if err := checkRetention(retention, topics); err != nil {
		return err
	}
	// After a crash, the promotion continues from lastIndex, so the entries up to there must not be lost.
	if err := log.Sync(); err != nil {
		return fmt.Errorf("promote the standby: %w", err)
	}
	st.level = max(st.level, catalog.MinLevel) // the new cluster's first checkpoint has at least this level
	st.phase = phasePromoting
	st.promotion = pendingPromotion{mode: mode, lastIndex: last.Index}
	stateFile := log.State()
	stateFile.Data = st.encode()
	if err := log.SetState(stateFile); err != nil {
		return fmt.Errorf("promote the standby: %w", err)
	}
	return ResumePromotion(log, rng, now)
}

// knownCommitIndex returns an index up to which the entries of a stopped node were surely committed.
func knownCommitIndex(log *storage.Log, st *state) uint64 {
	known := recoveredCommit(log, st.cluster)
	if p, err := log.PositionAfter(known.index); err == nil && p.Term == known.term {
		return max(st.commit, known.index)
	}
	return st.commit
}

// replayAll returns the catalog after all entries of a log, as if they were committed. It also returns the time of the
// last clock entry up to commitIndex, or 0. A later one may come from a deposed leader, whose successor had already
// acknowledged other records by then.
func replayAll(log *storage.Log, commitIndex uint64) (topics *catalog.Catalog, committedMillis int64, err error) {
	topics = catalog.New(DefaultMaxPartitions, catalog.DefaultPolicy)
	topics.Reset(replayStart(log))
	replayUpTo := func(last uint64) error {
		for topics.NextIndex() <= last {
			if err := replayChunk(log, topics, last); err != nil {
				return fmt.Errorf("load the catalog: %w", err)
			}
			topics.Commit(last)
		}
		return nil
	}
	if err := replayUpTo(commitIndex); err != nil {
		return nil, 0, err
	}
	committedMillis, _ = topics.Reader().Clock().Time()
	return topics, max(committedMillis, 0), replayUpTo(log.LastPosition().Index)
}

// ResumePromotion finishes a call of [Promote] that a crash or an error has interrupted, and otherwise does nothing.
// The log must have just been opened with ManualCommit. After an error, it must be opened again.
func ResumePromotion(log *storage.Log, rng *rand.Rand, now time.Time) error {
	st, err := decodeState(log.State().Data)
	if err != nil || st.phase != phasePromoting {
		return err
	}
	if hasCheckpoint := log.State().KeepFromIndex > st.promotion.lastIndex+1; !hasCheckpoint {
		if st, err = beginNewCluster(log, &st, rng, now); err != nil {
			return fmt.Errorf("promote the standby: %w", err)
		}
	}
	if err := activateNewCluster(log, st); err != nil {
		return fmt.Errorf("promote the standby: %w", err)
	}
	return nil
}

// beginNewCluster appends an empty entry in a segment of its own, and then the new cluster's first checkpoint. It saves
// and returns the new cluster's state, in which the promotion is still unfinished.
func beginNewCluster(log *storage.Log, old *state, rng *rand.Rand, now time.Time) (state, error) {
	if err := log.TruncateSuffix(old.promotion.lastIndex); err != nil { // an earlier attempt may have appended entries
		return state{}, err
	}
	last := log.LastPosition()
	topics, committedMillis, err := replayAll(log, old.commit)
	if err != nil {
		return state{}, err
	}
	promotion := catalog.Promotion{
		Former: old.cluster, Cluster: newPromotedClusterID(rng), Mode: old.promotion.mode,
		End: last, CommitIndex: old.commit, HadBucket: topics.Reader().BucketState().Used(),
		CompleteUpToMillis: committedMillis,
	}
	if planted.Bug("complete up to now") {
		promotion.CompleteUpToMillis = now.UnixMilli()
	}
	if planted.Bug("promotion keeps the cluster id") {
		promotion.Cluster = old.cluster
	}

	term := firstTerm(max(old.term, last.Term), now)
	boundary := storage.NewEntry(last.Index+1, term, storage.KindControl, []byte{controlNoop})
	if err := writeOwnSegment(log, boundary); err != nil {
		return state{}, err
	}
	if err := topics.Add(&boundary, last.Offset); err != nil {
		return state{}, err
	}
	topics.Commit(boundary.Index)
	topics.SetCluster(old.cluster)
	// The old cluster may never have committed the last entries, and may then have deleted the objects that they name.
	topics.ForgetObjectsAfter(max(old.commit, old.watermarks.TieredUpTo))
	topics.Promote(promotion, rng.Uint32())
	if err := writeCheckpoint(log, topics, log.LastPosition(), term); err != nil {
		return state{}, err
	}
	if err := log.Sync(); err != nil {
		return state{}, err
	}

	self := newPeerID(old.self.Node(), rng.Uint64())
	st := rebootstrappedState(promotion.Cluster, self, topics.Reader(), boundary.Index)
	st.phase, st.promotion = phasePromoting, old.promotion
	return st, log.SetState(storage.State{Data: st.encode(), HasTopics: true, KeepFromIndex: boundary.Index + 1})
}

// writeOwnSegment appends e as the only entry of a sealed segment. It commits all entries.
func writeOwnSegment(log *storage.Log, e storage.Entry) error {
	if err := commitAndSeal(log); err != nil {
		return err
	}
	if err := log.WriteEntries(e); err != nil {
		return err
	}
	return commitAndSeal(log)
}

// commitAndSeal commits all entries and seals the last segment, so that the next entry begins a new one.
func commitAndSeal(log *storage.Log) error {
	if err := log.Commit(log.LastPosition().Index); err != nil {
		return err
	}
	w, err := log.Extend()
	if err != nil {
		return err
	}
	return w.Discard()
}

// activateNewCluster ends a promotion. It cleans the segment that separates the two clusters' entries, so that nobody
// replays those of the old cluster any more.
func activateNewCluster(log *storage.Log, st state) error {
	lastOldIndex := st.promotion.lastIndex
	if log.CleanedEnd().Index <= lastOldIndex {
		if err := commitAndSeal(log); err != nil {
			return err
		}
		keepAll := func(_ uint64, _ batch.Row, body []byte) ([]byte, error) { return body, nil }
		if err := log.Clean(lastOldIndex, lastOldIndex+1, keepAll); err != nil {
			return err
		}
	}
	st.phase, st.promotion = phaseActive, pendingPromotion{}
	stateFile := log.State()
	stateFile.Data = st.encode()
	return log.SetState(stateFile)
}
