package groups

import (
	"cmp"
	"crypto/sha256"
	"slices"
	"time"
)

const (
	// subscriptionMemory is the memory, in bytes, for a subscription without its strings, including the maps of its
	// group.
	subscriptionMemory = 1200
	// matchInterval is how often a regex subscription is evaluated again even if no topic has changed, because the
	// permissions of its user may have.
	matchInterval = time.Minute
)

// subscription holds the topic names and the regex to which members of a KIP-848 group subscribe. Members with equal
// subscriptions share one copy, whose memory is charged to the quota of the first of them.
type subscription struct {
	// These fields never change.
	names         []string // sorted
	pattern, user string   // the regex, and the user whose permissions limit its matches; both "" without a regex
	key           subscriptionKey
	bytes         int64 // its memory, not counting the field matches

	refCount int // reference count
	charge   memoryCharge
	matches  matches // a cache of the topics that match the regex
}

// subscriptionKey identifies a subscription. It is the hash of the topic names, the regex and the regex's user.
type subscriptionKey [sha256.Size]byte

// matches caches the topics that match a regex subscription, and when the regex was evaluated.
type matches struct {
	// names is never modified in place. It is nil before the first evaluation, and if it would exceed the memory quota.
	names         []string
	topicsVersion uint64
	at            time.Time
}

// newSubscription returns a subscription to sorted topic names and to a regex, which may be empty. The regex matches
// only topics that the given user may describe.
func newSubscription(names []string, pattern, user string) *subscription {
	s := &subscription{
		names:   names,
		pattern: pattern,
		bytes:   int64(subscriptionMemory+len(pattern)+len(user)) + namesMemory(names),
	}
	if pattern != "" {
		s.user = user
	}
	s.key = sha256.Sum256(s.appendTo(nil))
	return s
}

// namesMemory estimates the memory, in bytes, that a list of topic names occupies.
func namesMemory(names []string) int64 {
	const header = 24 // of a string, and for the rounding of its allocation
	// The extra eighth allows for the allocator, which rounds sizes up.
	return int64(namesBytes(names)*9/8 + header*len(names))
}

// unchangedBy reports whether heartbeat r leaves the subscription as it is.
// Omitted fields count as unchanged. A regex must also come from the same user, whose permissions decide what it
// matches.
func (s *subscription) unchangedBy(r *ConsumerRequest) bool {
	sameNames := r.Topics == nil || slices.Equal(r.Topics, s.names)
	samePattern := r.Pattern == nil || *r.Pattern == s.pattern
	sameUser := s.pattern == "" || r.User == s.user
	return sameNames && samePattern && sameUser
}

// unmatched reports whether the subscription has a regex for which the matching topics are not known.
func (s *subscription) unmatched() bool { return s.pattern != "" && s.matches.names == nil }

// needsMatch reports whether the subscription has a pattern whose matches may be out of date.
// They are out of date when topics have changed, and after matchInterval, because the user's permissions may have
// changed.
func (s *subscription) needsMatch(now time.Time, topicsVersion uint64) bool {
	return s.pattern != "" && (s.matches.topicsVersion < topicsVersion || now.Sub(s.matches.at) >= matchInterval)
}

// updatedSubscription returns the member's subscription as it will be after heartbeat r. Topics or a regex that r omits
// keep their values, unless r joins the group.
func (c *consumer) updatedSubscription(r *ConsumerRequest) *subscription {
	switch old := c.subscription; {
	case r.Epoch == JoinEpoch:
		return newSubscription(r.Topics, valueOr(r.Pattern, ""), r.User)
	case old.unchangedBy(r):
		return old
	case r.Topics == nil:
		return newSubscription(old.names, valueOr(r.Pattern, old.pattern), r.User)
	default:
		return newSubscription(r.Topics, valueOr(r.Pattern, old.pattern), r.User)
	}
}

// subscribe returns the group's shared copy of s, and increments its reference count. If the group has no such
// subscription yet, s becomes the shared copy, and the caller must charge for its memory.
func (all *consumers) subscribe(s *subscription) *subscription {
	s = cmp.Or(all.subscriptions[s.key], s)
	all.subscriptions[s.key] = s
	s.refCount++
	all.subscribedBytes += s.bytes
	return s
}

// unsubscribe decrements the reference count of a subscription, and deletes the subscription when no member uses it.
func (g *group) unsubscribe(s *subscription) {
	s.refCount--
	g.consumers.subscribedBytes -= s.bytes
	if s.refCount == 0 {
		delete(g.consumers.subscriptions, s.key)
		g.refund(&s.charge)
		// Write a tombstone for the subscription's record.
		g.machine.putControl(s.recordKey(g.name), nil)
	}
}

// visitTopics calls visit with each subscribed topic. It stops and returns false at a regex whose matches are not
// known.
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
