package groups

import (
	"cmp"
	"crypto/sha256"
	"slices"
	"time"
)

const (
	// subscriptionMemory is the memory, in bytes, for a subscription without its strings, including the maps of its group.
	subscriptionMemory = 1200
	// matchInterval is the time after which a pattern is matched again, because the rights of its user may have changed.
	matchInterval = time.Minute
)

// subscription has the topics that members of a group want. Equal subscriptions share one copy, for which the first owner pays.
type subscription struct {
	// These fields never change.
	names         []string // sorted
	pattern, user string   // user is empty without a pattern
	key           subscriptionKey
	bytes         int64 // its memory without matches

	members int
	paid    payment
	matches matches
}

type subscriptionKey [sha256.Size]byte

// matches is the result of matching a pattern with all topics.
type matches struct {
	// names never changes. It is nil before the first match, and if the owner lacks the memory for it.
	names         []string
	topicsVersion uint64
	at            time.Time
}

func newSubscription(names []string, pattern, user string) *subscription {
	s := &subscription{names: names, pattern: pattern, bytes: int64(subscriptionMemory+len(pattern)+len(user)) + namesMemory(names)}
	if pattern != "" {
		s.user = user
	}
	s.key = sha256.Sum256(s.appendTo(nil))
	return s
}

// namesMemory returns the bytes for a list of names.
func namesMemory(names []string) int64 {
	const header = 24 // of a string, and for the rounding of its allocation
	return int64(namesBytes(names)*9/8 + header*len(names))
}

// covers reports whether a request leaves the subscription as it is.
func (s *subscription) covers(r *ConsumerRequest) bool {
	sameNames := r.Topics == nil || slices.Equal(r.Topics, s.names)
	return sameNames && valueOr(r.Pattern, s.pattern) == s.pattern && (s.pattern == "" || r.User == s.user)
}

// unmatched reports whether the subscription has a pattern whose topics are not known.
func (s *subscription) unmatched() bool { return s.pattern != "" && s.matches.names == nil }

// needsMatch reports whether the subscription has a pattern whose matches may be out of date.
func (s *subscription) needsMatch(now time.Time, topicsVersion uint64) bool {
	return s.pattern != "" && (s.matches.topicsVersion < topicsVersion || now.Sub(s.matches.at) >= matchInterval)
}

// updatedSubscription returns the member's subscription after a request. A member that joins starts afresh.
func (c *consumer) updatedSubscription(r *ConsumerRequest) *subscription {
	switch old := c.subscription; {
	case r.Epoch == JoinEpoch:
		return newSubscription(r.Topics, valueOr(r.Pattern, ""), r.User)
	case old.covers(r):
		return old
	case r.Topics == nil:
		return newSubscription(old.names, valueOr(r.Pattern, old.pattern), r.User)
	default:
		return newSubscription(r.Topics, valueOr(r.Pattern, old.pattern), r.User)
	}
}

// subscribe returns the group's copy of a subscription, and counts a further member for it. A new one must have been paid for.
func (all *consumers) subscribe(s *subscription) *subscription {
	s = cmp.Or(all.subscriptions[s.key], s)
	all.subscriptions[s.key] = s
	s.members++
	all.subscribedBytes += s.bytes
	return s
}

// unsubscribe undoes subscribe. A subscription ends with its last member.
func (g *group) unsubscribe(s *subscription) {
	s.members--
	g.consumers.subscribedBytes -= s.bytes
	if s.members == 0 {
		delete(g.consumers.subscriptions, s.key)
		g.refund(&s.paid)
		g.machine.putControl(s.recordKey(g.name), nil)
	}
}

// visitTopics calls visit with the topics of all subscriptions. It reports whether it knows all of them.
func (all *consumers) visitTopics(visit func(topic string)) bool {
	for _, s := range all.subscriptions {
		if s.unmatched() {
			return false
		}
		for _, names := range [][]string{s.names, s.matches.names} {
			for _, name := range names {
				visit(name)
			}
		}
	}
	return true
}
