package groups

import (
	"crypto/sha256"
	"slices"
	"time"
)

const (
	// subscriptionMemory is the memory, in bytes, for a subscription without its strings, and nameMemory for one of these.
	subscriptionMemory, nameMemory = 400, 16
	// matchInterval is the time after which a pattern is matched again, because the rights of its user may have changed.
	matchInterval = time.Minute
)

// subscription has the topics that members of a group want. Equal subscriptions share one copy, for which the first owner pays.
type subscription struct {
	// These fields never change.
	names         []string // sorted
	pattern, user string   // user is empty without a pattern
	key           subscriptionKey

	members int
	paid    payment
	matches *matches // nil until the pattern has been matched
}

type subscriptionKey [sha256.Size]byte

// matches has the topics that match a pattern. It never changes.
type matches struct {
	names         []string // sorted
	topicsVersion uint64
	at            time.Time
}

func newSubscription(names []string, pattern, user string) *subscription {
	s := &subscription{names: names, pattern: pattern}
	if pattern != "" {
		s.user = user
	}
	s.key = sha256.Sum256(s.appendTo(nil))
	return s
}

// memory returns the bytes that a subscription needs with some matches, whose names belong to the catalog.
func (s *subscription) memory(m *matches) int64 {
	n := subscriptionMemory + len(s.pattern) + len(s.user) + namesBytes(s.names) + nameMemory*len(s.names)
	if m != nil {
		n += nameMemory * len(m.names)
	}
	return int64(n)
}

// covers reports whether a request leaves the subscription as it is.
func (s *subscription) covers(r *ConsumerRequest) bool {
	sameNames := r.Topics == nil || slices.Equal(r.Topics, s.names)
	return sameNames && valueOr(r.Pattern, s.pattern) == s.pattern && (s.pattern == "" || r.User == s.user)
}

// has reports whether the subscription may have a topic. A pattern that has not been matched may have any.
func (s *subscription) has(topic string) bool {
	_, found := slices.BinarySearch(s.names, topic)
	if found || s.pattern == "" || s.matches == nil {
		return found || s.pattern != ""
	}
	_, found = slices.BinarySearch(s.matches.names, topic)
	return found
}

// needsMatch reports whether the subscription has a pattern whose matches may be out of date.
func (s *subscription) needsMatch(now time.Time, topicsVersion uint64) bool {
	return s.pattern != "" && (s.matches == nil || s.matches.topicsVersion < topicsVersion || now.Sub(s.matches.at) >= matchInterval)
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

// subscribe returns the group's copy of a subscription, and counts a further member for it. It returns nil if the subscription is
// new, and the owner lacks the memory for it.
func (all *consumers) subscribe(g *group, s *subscription, owner string) *subscription {
	if known := all.subscriptions[s.key]; known != nil {
		s = known
	} else if !g.pay(&s.paid, owner, s.memory(nil)) {
		return nil
	}
	all.subscriptions[s.key] = s
	s.members++
	return s
}

// unsubscribe undoes subscribe.
func (all *consumers) unsubscribe(g *group, s *subscription) {
	s.members--
	if s.members == 0 {
		delete(all.subscriptions, s.key)
		g.refund(&s.paid)
	}
}

// subscribes reports whether a member may subscribe to a topic.
func (all *consumers) subscribes(topic string) bool {
	for _, s := range all.subscriptions {
		if s.has(topic) {
			return true
		}
	}
	return false
}
