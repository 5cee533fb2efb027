package admin

import (
	"sync"
	"time"

	"github.com/zue-log/zue/server/internal/errcode"
)

const (
	// refusalLifetime is longer than the 10 minutes after which MirrorMaker tries again to create a topic.
	refusalLifetime = 15 * time.Minute
	// maxRefusedTopics limits the memory of refusedTopics to about 3 MB.
	maxRefusedTopics = 10_000
)

// refusedTopics remembers the topics that this node has refused to create because of a setting. MirrorMaker only logs
// such a refusal, and its producer would then create the topic automatically, without any of its settings. Kafka's
// clients send CreateTopics to the leader, which also commits the automatic creations.
type refusedTopics struct {
	mu        sync.Mutex
	refusedAt map[string]time.Time
}

func (r *refusedTopics) add(name string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.refusedAt == nil || len(r.refusedAt) == maxRefusedTopics {
		r.refusedAt = map[string]time.Time{}
	}
	r.refusedAt[name] = time.Now()
}

func (r *refusedTopics) remove(name string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.refusedAt, name)
}

// check returns an error if a topic must not be created automatically.
func (r *refusedTopics) check(name string) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if at, found := r.refusedAt[name]; !found || time.Since(at) > refusalLifetime {
		return nil
	}
	return errcode.New(errcode.InvalidSetting,
		"topic %q is not created automatically, because a client has just failed to create it with its settings", name)
}
