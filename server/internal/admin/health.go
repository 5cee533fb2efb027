package admin

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/zue-log/zue/replication/core"
)

// Check is the result of a health check.
type Check struct {
	Name string
	Err  error // nil if the check has passed; not always an errcode.Error
}

// Health runs the liveness check, which fails if only a restart can help the node. If ready is set, it also runs the
// readiness checks, which say whether clients should use the node. It requires no permissions, and returns within a
// second.
func (mo *Monitor) Health(ready bool) []Check {
	// A single server whose disk has failed still serves reads. After a restart, it might not open the log any more.
	if mo.broker.Cluster.Alone() && mo.broker.Outages.Failure() != nil {
		return []Check{{"log", nil}}
	}
	ctx, cancel := context.WithTimeout(context.Background(), healthTimeout)
	defer cancel()
	st, err := mo.opts.Node.Status(ctx)
	if errors.Is(err, context.DeadlineExceeded) {
		err = fmt.Errorf("the node has not responded for %v: its disk may be stuck", healthTimeout)
	}
	waited := time.Duration(st.OldestWriteTicks) * mo.broker.Cluster.Tick()
	if err == nil && waited > mo.broker.Limits.Timeouts.StuckWrite {
		err = fmt.Errorf("a write has waited for the disk for %v", waited.Round(time.Second))
	}
	if failed := mo.broker.Log.Err(); failed != nil {
		err = failed
	}
	checks := []Check{{"log", err}}
	if !ready {
		return checks
	}
	// Once a check has failed, the following ones report the same error.
	if err == nil && st.Leader == 0 {
		err = errors.New("no leader is known")
	}
	checks = append(checks, Check{"leader", err})
	if err == nil {
		if _, err = mo.broker.Node.ReadIndex(ctx); err == nil {
			mo.broker.Users.Confirm() // a node that is ready must not refuse its users
		}
		if errors.Is(err, context.DeadlineExceeded) || errors.Is(err, core.ErrNoLeader) {
			err = errors.New("this node is missing records that others have, or cannot reach the leader")
		}
	}
	if err == nil {
		err = mo.broker.Users.CheckNotRolledBack()
	}
	if err == nil && mo.opts.SettingUp() {
		err = errors.New("the first user and the topics are not created yet")
	}
	return append(checks, Check{"up to date", err})
}
