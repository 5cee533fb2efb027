package server

import (
	"strings"
	"time"

	"github.com/zue-log/zue/storage"
)

const (
	// repairTimeout limits how long a reader waits for a repair. repairPoll is the time between two checks.
	repairTimeout = 3 * time.Second
	repairPoll    = 5 * time.Millisecond
)

// foundDamage tells the node of damage, and reports whether the repair needs another node's copy.
func (s *service) foundDamage(e *storage.CorruptionError) (needsCopy bool) {
	if needsCopy = strings.HasSuffix(e.Path, ".log"); needsCopy {
		s.badPlaces.CompareAndSwap(0, 1)
	}
	s.node.Damaged(e)
	return needsCopy
}

// awaitRepair reports whether to retry a read that has failed with err. If err reports damage in the log, awaitRepair
// tells the node, and waits until the node has repaired all damage that it knows of, or repairTimeout has passed.
func (c *session) awaitRepair(err error) bool {
	node, damage := c.server.node, storage.DamageIn(err)
	if damage == nil {
		return false
	}
	_ = c.flush() // send the answers to earlier requests now; the session's next write returns the error again
	c.server.foundDamage(damage)
	timeout := time.NewTimer(repairTimeout)
	defer timeout.Stop()
	poll := time.NewTicker(repairPoll)
	defer poll.Stop()
	for node.Damage() > 0 {
		select {
		case <-poll.C:
		case <-timeout.C:
			return true // the remaining damage may be elsewhere
		case <-c.server.waits.Done():
			return false
		}
	}
	return true
}
