package groups

import (
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/share"
)

// This file connects package share to what all kinds of groups have in common: names, settings and descriptions.

// The protocol type and the assignor of each share group, as Kafka calls them.
const shareType, shareAssignor = "share", "simple"

// shareSettings returns a group's settings, parsed into the form that package share uses.
func (m *Machine) shareSettings(group string) share.Settings {
	s := m.settings[group]
	reset, _ := parseReset(s.value(shareReset)) // the value was validated when it was set
	_, hasReset := s.values[shareReset]
	_, hasLimit := s.values[deliveryLimit]
	return share.Settings{
		Session:              s.duration(shareSession),
		Heartbeat:            s.duration(shareHeartbeat),
		LockDuration:         s.duration(lockDuration),
		Renew:                s.value(shareRenew) == "true",
		DeliveryLimit:        s.number(deliveryLimit),
		KeepRetrying:         !hasLimit && s.value(deadLetterTopic) == "" && m.Shares.HasSafeDefaults(group),
		MaxLocks:             s.number(maxLocks),
		ReadCommitted:        m.setting(s, shareIsolation).Value == "read_committed",
		Reset:                reset,
		WorkersStartEarliest: !hasReset && m.config.SafeDefaults(),
		Backoff:              s.backoff(),
		Ordering:             s.ordering(),
		DeadLetters: share.DeadLetterSettings{
			Topic: s.value(deadLetterTopic),
			Copy:  s.value(deadLetterCopy) == "true",
			User:  s.deadLetterUser,
		},
	}
}

// backoff returns a share group's retry backoff. It always applies to HTTP workers. It also applies to Kafka's clients
// if the group sets it explicitly.
func (s overrides) backoff() share.Backoff {
	b := share.Backoff{First: s.duration(retryBackoff), Max: s.duration(maxRetryBackoff)}
	// Without a backoff, a short outage would use up the attempts of each key's next job, and so block all keys.
	_, isSet := s.values[retryBackoff]
	b.AppliesToKafkaClients = isSet || s.ordering().ByKey
	// The maximum caps the first delay only if the group has set the maximum explicitly.
	if _, own := s.values[maxRetryBackoff]; own {
		b.First = min(b.First, b.Max)
	}
	return b
}

// checkShareName returns an error if the name for a new share group is invalid, or belongs to a group of another kind.
func (m *Machine) checkShareName(group string) error {
	if group == "" || !validName(group) {
		return errcode.New(errcode.InvalidGroup, "the name of a group must have 1 to %d bytes of UTF-8", maxName)
	}
	if d := m.Overview(group); d.State != Dead {
		return d.NotFound(Share)
	}
	return nil
}

// shareMeta returns a share group's metadata and its state, which is Stable if it has members and Empty otherwise.
func (m *Machine) shareMeta(group string) (groupMeta, State) {
	s := m.Shares.Overview(group)
	if s.Members == 0 {
		return groupMeta{Share, shareType, s.Epoch}, Empty
	}
	return groupMeta{Share, shareType, s.Epoch}, Stable
}

func (m *Machine) shareMembers(group string) (members []Member) {
	for _, o := range m.Shares.Members(group) {
		members = append(members, Member{ID: o.ID, ClientID: o.ClientID, ClientHost: o.ClientHost, Share: &o})
	}
	return members
}

// ordering returns the order in which a share group delivers its jobs.
func (s overrides) ordering() share.Ordering {
	byKey := s.value(orderByKey) == "true"
	return share.Ordering{ByKey: byKey, BlockOnFailure: byKey && s.value(orderOnFailure) == "block"}
}
