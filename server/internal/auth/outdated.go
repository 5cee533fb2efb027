package auth

import (
	"context"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/errcode"
)

const (
	// confirmInterval is the pause between two attempts of [Store.Watch] to catch up with the leader.
	confirmInterval = time.Second
	// confirmWait is how long one such attempt may take.
	confirmWait = 5 * time.Second
)

// errOutdated is the error of an Authorizer that is [Authorizer.StatusOnly].
var errOutdated = errcode.New(errcode.Overloaded,
	"this node has not caught up with a leader lately, so it cannot check permissions: "+
		"retry, try another node, or authenticate with a key")

// ErrCredentialsUnknown is the retriable replacement for an authentication error, on a node whose users may be out of
// date. Most clients give up when they are told that their credentials are wrong.
var ErrCredentialsUnknown = errcode.New(errcode.Overloaded,
	"this node does not know these credentials, but has not caught up with a leader, so they may be new: retry, or try another node")

// errRolledBack is the error of [Store.CheckNotRolledBack]. Clients retry it, and so outlast the repair.
var errRolledBack = errcode.New(errcode.Overloaded,
	"this server serves only its admin key, because its bucket has another history, as if its disk was rolled back; "+
		`to keep the bucket's data, run "zue-server restore"; `+
		"to keep this server's, restart it with a new prefix in --bucket and the old one in --former-bucket "+
		`(or just correct a wrong --bucket), and run "zue-client cluster claim-bucket --key-file <data_dir>/admin.key"`)

// CheckNotRolledBack returns an [errcode.Error] if this is a single server whose bucket has another history of its log.
// Its users may then be outdated, and its next offsets taken. The log keeps that finding until an operator claims a
// bucket.
func (s *Store) CheckNotRolledBack() error {
	if s.alone() && s.node.Catalog().BucketState().Conflict == catalog.Superseded {
		return errRolledBack
	}
	return nil
}

// Outdated reports whether the node may have missed changes of users, because it has not caught up with a leader since
// it started, or for longer than the limit of [Store.Watch]. Such a node first tries to catch up, for up to
// [CatchUpWait]. The result applies to a table that is read after the call. A server that was rolled back is outdated
// too.
func (s *Store) Outdated(ctx context.Context) bool {
	if s.CheckNotRolledBack() != nil {
		return true
	}
	// For a joining node, Table does the waiting, and fails.
	return s.outdated.Load() && s.mayHaveUsers() && !s.needsReadIndex.Load() && s.catchUp(ctx, CatchUpWait) != nil
}

// Watch regularly confirms that the node has all committed changes of users, until ctx ends. When that has failed for
// longer than limit, the users are [Store.Outdated] until it succeeds again.
func (s *Store) Watch(ctx context.Context, limit time.Duration) {
	confirmed := time.Now()
	for {
		// Check before the attempt, in case the process was frozen. The monotonic clock stops while a host is suspended.
		unconfirmed := max(time.Since(confirmed), time.Since(confirmed.Round(0)))
		// A single server misses nothing, and must keep serving reads even if its disk has failed.
		if unconfirmed > limit && s.mayHaveUsers() && !s.alone() && !s.outdated.Swap(true) {
			s.logger.Warn("this node refuses its users until it has caught up with a leader",
				"last_caught_up", confirmed)
		}
		if !s.mayHaveUsers() || s.catchUp(ctx, confirmWait) == nil {
			confirmed = time.Now()
		}
		select {
		case <-time.After(confirmInterval):
		case <-ctx.Done():
			return
		}
	}
}

// Confirm tells the store that a read index request has just succeeded, so that the node has all committed changes of
// users.
func (s *Store) Confirm() {
	s.outdated.Store(false)
	s.needsReadIndex.Store(false)
}

// onlyStatus returns what remains of permissions that may be out of date.
func (s *Store) onlyStatus(r Authorizer) Authorizer {
	if err := s.CheckNotRolledBack(); err != nil {
		return deny(err) // not even the status, because the server knows that its users are wrong
	}
	limited := deny(errOutdated)
	// A node without users may have missed the first one. It must not show the whole status of the other nodes.
	limited.wasMonitor = r.MayMonitor() && s.authRequired.Load()
	return limited
}

// StatusOnly reports whether the client has authenticated with users that are [Store.Outdated]. Err is then set, and
// all checks fail. The client may still see as much of the status as before, because operators need that most during
// an outage.
func (r Authorizer) StatusOnly() bool { return r.Err == errOutdated }
