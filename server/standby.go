package server

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/claim"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/rebuild"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/cluster"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/outage"
	"github.com/zue-log/zue/storage/repository"
	"github.com/zue-log/zue/storage/vfs"
)

// This file has what only a standby does: it keeps its old log while it copies a new one, and it can be promoted. Both
// replace the member's instance. See docs/internals/standby.md.

const (
	// pruneInterval is how often a standby checks whether it still needs the log that it has kept.
	pruneInterval = time.Second
	// promotionBucketTimeout limits how long a promotion waits for the bucket, which may be lost with the first site.
	promotionBucketTimeout = 2 * time.Second
)

// promotionModes has the API's name of each mode of promotion.
var promotionModes = []string{
	catalog.Takeover: api.ModeTakeover, catalog.Drill: api.ModeDrill, catalog.WritableDrill: api.ModeWritableDrill,
}

// recentRefusal is the age up to which a refused handshake shows that a server is running at a voter's address.
const recentRefusal = 5 * time.Second

// promotion is a request to promote a standby that has passed all checks.
type promotion struct {
	mode catalog.PromotionMode
	kept core.CompleteLog // the log to use instead of the current one, or zero
	// audit records the request and its outcome with the broker of the next instance.
	audit func(*broker.Broker, error)
}

// keptLog returns the log that this standby has kept if it is longer than the current one, and otherwise zero.
func (in *instance) keptLog(clusterID uint64, current core.CompleteLog) core.CompleteLog {
	if kept := rebuild.Kept(vfs.OS{}, in.member.opts.Dir, clusterID); kept.CommitIndex > current.CommitIndex {
		return kept
	}
	return core.CompleteLog{}
}

// requestPromotion implements [api.Promote]. The member promotes the node after the response has been sent.
func (in *instance) requestPromotion(c *broker.Caller, request api.PromoteRequest) (api.PromotePlan, error) {
	if err := c.CheckAdministrator(); err != nil {
		return api.PromotePlan{}, err
	}
	p, plan, err := in.planPromotion(request, c.Requester().User == broker.Anonymous)
	if err != nil {
		return plan, errcode.New(errcode.ChangeRefused, "node %d was not promoted: %v", request.Node, err)
	}
	if request.DryRun {
		return plan, nil
	}
	p.audit = c.AuditLater("standby promoted", "node", request.Node, "mode", request.Mode, "force", request.Force)
	select {
	case in.promotion.requests <- p:
		return plan, nil
	default:
		return plan, errcode.New(errcode.ChangeRefused, "node %d is being promoted already", request.Node)
	}
}

// planPromotion checks a request to promote this node, and chooses the log to use.
func (in *instance) planPromotion(
	request api.PromoteRequest, anonymous bool,
) (p promotion, plan api.PromotePlan, err error) {
	if self := in.member.opts.Self; core.NodeID(request.Node) != self {
		return p, plan, fmt.Errorf("the request has reached node %d: name only the standby in --nodes", self)
	}
	p.mode = catalog.PromotionMode(slices.Index(promotionModes, request.Mode)) // the schema allows no other value
	st, err := in.cluster.Status()
	if err != nil {
		return p, plan, err
	}
	log, err := in.node.CheckPromotion(in.broker.Limits.Stopping, p.mode)
	isTakeover := p.mode == catalog.Takeover
	switch {
	case errors.Is(err, core.ErrLeaderAlive):
		return p, plan, errors.New(`it can reach its cluster: use "cluster switch", which loses nothing, ` +
			"or --drill to rehearse; if the first site is beyond repair, stop its nodes")
	case err != nil:
		return p, plan, err
	case isTakeover && in.reachesCluster(&st):
		return p, plan, errors.New("it is connected to a majority of the voters, which may be about to elect a " +
			"leader: wait for that; if they have lost their data, stop them, and run this command again")
	case !isTakeover && !request.Force && !hearsLeader(&st):
		return p, plan, errors.New("it has not heard from a leader, and after a drill it can never take over: " +
			"leave out --drill in a real disaster, or pass --force")
	case st.ShorterRetention != nil:
		return p, plan, st.ShorterRetention
	}
	if p.kept = in.keptLog(st.Cluster, log); p.kept.CommitIndex > 0 {
		log = p.kept
	}
	if log.CommitIndex == 0 {
		return p, plan, fmt.Errorf("%w: promote another standby, or restore a backup; "+
			`if its log was damaged, "zue-server recover --from" can salvage the one in old/damaged-*`,
			core.ErrIncompleteLog)
	}
	if isTakeover {
		err = cmp.Or(in.checkNoVoterRefuses(&st, anonymous), in.checkBucketAllowsTakeover(&st, p.kept, request.Force))
	}
	return p, api.PromotePlan{CompleteUpTo: timeOf(log.UpToMillis), UsesKeptLog: p.kept.CommitIndex > 0}, err
}

// hearsLeader reports whether the standby with this status has just heard from a leader. Only that shows that its
// cluster works, because a voter that has lost its disk accepts connections too.
func hearsLeader(st *core.Status) bool {
	return st.Leader != 0 && st.LeaderSilentTicks <= core.SlowStepTimeouts*cluster.ElectionTicks
}

// reachesCluster reports whether this node's cluster may be working: the node has just started or heard from a leader,
// or is connected to a majority of the voters.
func (in *instance) reachesCluster(st *core.Status) bool {
	heardLeader := st.LeaderSilentTicks <= core.SlowStepTimeouts*cluster.ElectionTicks
	return st.Role == core.RoleLeader || heardLeader || in.cluster.ReachesMajority(st)
}

// checkNoVoterRefuses returns an error if a server at a voter's address refuses this node. The first site is then
// running, and this node may be a clone, have the wrong secret, or have missed a restore.
//
// For an anonymous client, an earlier refusal counts too, because the cluster may have got a secret and users since.
func (in *instance) checkNoVoterRefuses(st *core.Status, anonymous bool) error {
	for _, voter := range st.Voters {
		at, reason := in.cluster.LastRefusal(voter.Node())
		switch {
		case time.Since(at) < recentRefusal:
			return fmt.Errorf("a server is running at the address of node %d, but the handshake fails (%s): "+
				"correct that, or stop that server", voter.Node(), reason)
		case anonymous && !at.IsZero():
			return fmt.Errorf("the last handshake with node %d has failed (%s): "+
				"pass this node's admin.key in --key-file", voter.Node(), reason)
		}
	}
	return nil
}

// checkBucketAllowsTakeover returns an error if the bucket shows that another standby was promoted. Unless force is
// set, it also does so if this is not the cluster's bucket, or if it has records that this node is missing. The first
// site may then be running behind a broken link, and the mark would stop it.
func (in *instance) checkBucketAllowsTakeover(st *core.Status, kept core.CompleteLog, force bool) error {
	b := in.member.opts.Backup.Bucket
	if b == nil {
		return nil
	}
	// A bucket that does not respond is no objection, so all other errors are ignored.
	var objection error
	err := withTimeout(promotionBucketTimeout, func(ctx context.Context) error {
		if replaced, ok := errors.AsType[*claim.ReplacedError](claim.CheckNotReplaced(ctx, b, st.Cluster)); ok {
			objection = fmt.Errorf("another standby was promoted to cluster %016x: add this node to that cluster; "+
				"if it is gone for good, delete the object %s", replaced.Cluster, replaced.Mark)
			return nil
		}
		if force {
			return nil
		}
		backup := claim.RepositoryOf(b, st.Cluster)
		owned, err := repository.IsAcquiredBy(ctx, backup, repository.Cluster(st.Cluster))
		if err != nil {
			return err
		}
		if !owned && in.node.Catalog().BucketState().Used() {
			objection = fmt.Errorf("%s does not have the cluster's backup, so tiered records could not be read, and "+
				"the old nodes could not learn of the promotion there: correct the node's --bucket, or mount it; "+
				"if the bucket is lost, pass --force", backup)
			return nil
		}
		end, err := repository.FindRestorableEnd(ctx, backup, repository.Cluster(st.Cluster))
		hasMore := end.Offset > st.EndOffset || kept.CommitIndex > 0 && end.Index > kept.CommitIndex
		if hasMore {
			objection = fmt.Errorf("the backup in %s ends at global offset %d, and has records that this node is "+
				"missing. Make sure that the first site is not running any more, and pass --force; "+
				`"zue-server leftovers" can export those records later`, backup, end.Offset)
		}
		return err
	})
	if err != nil {
		return nil
	}
	return objection
}

// timeOf converts Unix milliseconds to a time. 0 means unknown.
func timeOf(millis int64) time.Time {
	if millis == 0 {
		return time.Time{}
	}
	return time.UnixMilli(millis).UTC()
}

// promote stops the standby's instance, forms a new cluster from its log, and starts another instance. If the log turns
// out to be unfit, the new instance is a standby again. New connections wait in the listener's queue.
func (m *Member) promote(in *instance, p promotion) (*instance, error) {
	grace, cancel := context.WithTimeout(context.Background(), drainTimeoutAfterFailure)
	defer cancel()
	if err := in.stop(grace); err != nil {
		return nil, fmt.Errorf("stop the standby to promote it: %w", err)
	}
	if p.kept.CommitIndex > 0 {
		if err := rebuild.RestoreKept(vfs.OS{}, m.opts.Dir, p.kept); err != nil {
			return nil, fmt.Errorf("put the kept log back: %w; correct that, and start the node again", err)
		}
	}
	log, err := m.openLog()
	if err != nil {
		return nil, err
	}
	config := in.raftConfig()
	failure := core.Promote(log, p.mode, config.DefaultRetention(), newRand(), time.Now())
	if failure != nil {
		m.logger.Error("the promotion has failed", "node", m.opts.Self, "err", failure)
		_ = log.Close() // any failure of the log is reported when it is opened again
		if log, err = m.openLog(); err != nil {
			return nil, errors.Join(failure, err)
		}
	}
	next, err := m.startInstance(log)
	if err != nil {
		return nil, errors.Join(failure, err)
	}
	if _, promoted := next.node.Catalog().Promotion(); promoted && next.cluster.Alone() {
		failure = nil // the second attempt has finished the promotion
	}
	if failure != nil {
		next.promotion.warning.Store(new(api.PromotionFailed + failure.Error()))
	}
	p.audit(next.broker, failure)
	return next, nil
}

// keepLog sets aside the complete log of a standby that must copy the log again, and puts an empty one in its place.
// The log must be closed.
func (m *Member) keepLog(l core.CompleteLog) error {
	dir := m.opts.Dir
	contents, err := inspectDir(dir)
	if err != nil {
		return err
	}
	empty := func(stagingDir string) error { return createEmptyLog(dir, stagingDir, contents.identity) }
	if err := rebuild.Keep(vfs.OS{}, dir, l, empty); err != nil {
		return fmt.Errorf("set the standby's log aside: %w; correct that, and start the node again", err)
	}
	m.logger.Warn("this standby is too far behind, and copies the log again; it keeps the old one until then",
		"node", m.opts.Self, "kept", rebuild.KeptPath(dir, rebuild.Kept(vfs.OS{}, dir, l.Cluster)))
	return nil
}

// pruneKeptLogs deletes the logs that this standby has kept as soon as it has a better one, until the server stops.
func (in *instance) pruneKeptLogs() {
	failing := outage.Episode{Began: "cannot delete a standby's old log", Ended: "the standby's old log is deleted"}
	for limit.Sleep(in.broker.Limits.Stopping, pruneInterval) == nil {
		st := in.cluster.Observation()
		current := st.Complete
		current.Cluster = st.Cluster
		terms := in.node.Catalog().Lineage().Terms
		err := rebuild.PruneKept(vfs.OS{}, in.member.opts.Dir, current, terms)
		if p, promoted := in.node.Catalog().Promotion(); promoted && err == nil {
			former := core.CompleteLog{Cluster: p.Former, CommitIndex: p.CommitIndex}
			err = rebuild.PruneKept(vfs.OS{}, in.member.opts.Dir, former, terms)
		}
		failing.Log(in.member.logger, textOf(err))
	}
}

// checkNotReplaced refuses to start a node whose bucket says that a promoted standby has replaced its cluster.
// Otherwise the node could accept appends until it has looked at the bucket again.
func (m *Member) checkNotReplaced(ctx context.Context, clusterID uint64) error {
	err := claim.CheckNotReplaced(ctx, m.opts.Backup.Bucket, clusterID)
	if replaced, ok := errors.AsType[*claim.ReplacedError](err); ok {
		return cluster.RefuseReplaced(m.opts.Dir, m.opts.Self, replaced.Promotion, !m.opts.isRehearsal())
	}
	return err
}

// isReadOnlyDrill reports whether a drill has formed this cluster, and no client must mistake it for the real one.
func (in *instance) isReadOnlyDrill() bool {
	p, _ := in.node.Catalog().Promotion()
	return p.Mode == catalog.Drill
}

// describeStandby adds to st whether this node could be promoted, and which promotion has formed its cluster.
func (in *instance) describeStandby(st *api.Status) {
	topics := in.node.Catalog()
	if p, promoted := topics.Promotion(); promoted {
		st.Promotion = &api.PromotionStatus{
			FormerCluster: fmt.Sprintf("%016x", p.Former),
			Mode:          promotionModes[p.Mode],
			EndOffset:     p.End.Offset,
			CompleteUpTo:  timeOf(p.CompleteUpToMillis),
			MarkPending:   p.Mode == catalog.Takeover && p.HadBucket && !topics.BucketState().Used(),
		}
		if p.Mode != catalog.Takeover {
			st.Warnings = append(st.Warnings, "this cluster is a disaster recovery drill: "+
				"afterwards, if the first site still has its data, "+
				"stop this node, and delete its data directory and its folder in the bucket")
		}
	}
	if warning := in.promotion.warning.Load(); warning != nil {
		st.Warnings = append(st.Warnings, *warning)
	}
	for _, path := range rebuild.Diverged(vfs.OS{}, in.member.opts.Dir) {
		st.Warnings = append(st.Warnings, fmt.Sprintf("%s may have the only copy of acknowledged records, because "+
			"the cluster may not have continued this standby's earlier log; if a voter's disk was rolled back, "+
			`read the records with "zue-server restore %[1]s <new_data_dir>"; then delete that directory`, path))
	}
	raft := in.cluster.Observation().Status // the broker has just refreshed it
	if !raft.Promotable {
		return
	}
	silent := time.Duration(raft.LeaderSilentTicks) * in.cluster.Tick()
	st.Standby = &api.StandbyStatus{
		LastTerm:            raft.LastTerm,
		LeaderSilentSeconds: silent.Seconds(),
		ReachesCluster:      in.reachesCluster(&raft),
	}
	log := raft.Complete
	if kept := in.keptLog(raft.Cluster, log); kept.CommitIndex > 0 {
		log = kept
		st.Standby.KeptLog = rebuild.KeptPath(in.member.opts.Dir, kept)
	}
	st.Standby.Complete, st.Standby.CompleteUpTo = log.CommitIndex > 0, timeOf(log.UpToMillis)
	if raft.ShorterRetention != nil {
		st.Standby.ShorterRetention = true
		st.Warnings = append(st.Warnings, raft.ShorterRetention.Error())
	}
}
