package catalog

import (
	"encoding/ascii85"
	"encoding/binary"
	"fmt"
	"time"
)

// A deletion that can be undone only renames its topic to a hidden name: see docs/internals/undelete.md.

// MaxUndoWait is the longest time for which a deleted topic stays hidden before it is purged.
const MaxUndoWait = time.Hour

// ErrProtected is wrapped by the error for deleting or trimming a topic that has [DeletionProtection].
var ErrProtected = fmt.Errorf("%w", ErrInvalid)

// protectedError names the topic that refuses a deletion or a trim. It wraps [ErrProtected].
type protectedError string

func (e protectedError) Error() string {
	return fmt.Sprintf("topic %q is protected against deletion and trimming: set %s=false first",
		string(e), DeletionProtection)
}
func (e protectedError) Unwrap() error { return ErrProtected }

// hiddenSuffix is the length of what a hidden name adds to the former name: '~', and a partition number in Ascii85.
// The longest name then just fits the byte that holds its length.
const hiddenSuffix = 6

// HiddenName returns the name under which a deleted topic is kept. No client can use it, because of the '~'.
func HiddenName(formerName string, firstPartition uint32) string {
	suffix := [hiddenSuffix]byte{'~'}
	ascii85.Encode(suffix[1:], binary.BigEndian.AppendUint32(nil, firstPartition))
	return formerName + string(suffix[:])
}

// FormerName returns the name that a hidden topic had when it was deleted. It returns other names unchanged.
func FormerName(name string) string {
	if at := len(name) - hiddenSuffix; at > 0 && name[at] == '~' {
		return name[:at]
	}
	return name
}

// isHidden reports whether a name is that of a hidden topic.
func isHidden(name string) bool { return len(FormerName(name)) < len(name) }

// HiddenTopic is a topic that was deleted, but not purged yet. Its Name is the former one.
type HiddenTopic struct {
	Topic
	// DeletedAt is in milliseconds since 1970. It is 0 if a restore has ended the wait.
	DeletedAt int64
}

// HiddenReader is the part of a [Reader] that knows the hidden topics.
type HiddenReader struct{ *tables }

// Hidden returns the reader for hidden topics.
func (r *Reader) Hidden() HiddenReader { return HiddenReader{r.tables} }

// List returns the hidden topics with a former name, or all if it is empty.
func (r HiddenReader) List(name string) (topics []HiddenTopic) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	if r.topics.counters.committed.hiddenTopics == 0 {
		return nil
	}
	if name != "" {
		name += "~"
	}
	for t := range (renamer{&r.topics}).hidden(name) {
		t.Name = FormerName(t.Name)
		topics = append(topics, HiddenTopic{t, r.topics.policies.settings(t.Partitions[0]).number(hiddenAt)})
	}
	return topics
}

// Visible returns a reader for which the partitions of hidden topics do not exist, as if they had been purged. It is
// the one to use for clients. Lookups by name and by id never find a hidden topic, in either kind of reader.
func (r *Reader) Visible() *Reader { return &Reader{r.tables, true} }

// partitionFor returns a committed partition, or nil if the reader does not show it. The caller holds the lock.
func partitionFor(r *Reader, number uint32) *partition {
	p := r.topics.get(number, inCommitted)
	if p == nil || r.skipsHidden && p.hidden&inCommitted != 0 {
		return nil
	}
	return p
}

// HasOtherName reports whether a partition belongs to a topic that is neither hidden nor called name. Whoever remembers
// the name of a partition must check that, because an undelete can change it.
func (r HiddenReader) HasOtherName(partition uint32, name string) bool {
	r.mu.RLock()
	defer r.mu.RUnlock()
	p := r.topics.get(partition, inCommitted)
	return p != nil && p.hidden&inCommitted == 0 && string(r.topics.nameAt(*r.topics.namePosition(partition))) != name
}

// Wait returns how long a topic stays hidden after its deletion. The wait counts towards the deadline for erasing the
// topic's records, and leaves at least minDeadline of it.
func (r HiddenReader) Wait(t Topic, minDeadline time.Duration) time.Duration {
	r.mu.RLock()
	defer r.mu.RUnlock()
	deadline := r.topics.policies.erasureMillis(t.Partitions[0])
	return time.Duration(max(min(undoMillis(deadline), deadline-minDeadline.Milliseconds()), 0)) * time.Millisecond
}

// TieredPurges returns a number that changes whenever a hidden topic that was tiered is purged.
func (r HiddenReader) TieredPurges() uint64 {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.topics.counters.committed.tieredPurges
}

// undoMillis returns the part of a deadline for erasure that the wait of a hidden topic can take.
func undoMillis(deadlineMillis int64) int64 { return min(MaxUndoWait.Milliseconds(), deadlineMillis/4) }

// hiddenSince returns the change of settings that records when a topic was hidden.
func hiddenSince(unixMillis int64) settings {
	return (&settingTable{hiddenAt: hiddenAt.withNumber(uint64(unixMillis))}).settings()
}

// undeleted returns the change of the settings s for a topic that is no longer hidden. Under another name, it gets
// another id.
func (s settings) undeleted(formerName, name string) settings {
	change := settingTable{hiddenAt: {Setting: hiddenAt, Op: Unset}}
	if name != formerName {
		change[renames] = renames.withNumber(uint64(s.number(renames)) + 1)
	}
	return change.settings()
}

// planDeletion completes the plan for deleting, hiding or purging a topic.
func (s planner) planDeletion(ch *Change, partitions []uint32, plan *changePlan) error {
	if plan.oldSettings.value(DeletionProtection) == "true" {
		return protectedError(ch.Name)
	}
	plan.deletedPartitions = partitions
	if ch.HideAt <= 0 || ch.Hidden != 0 {
		return nil
	}
	plan.op, plan.newName = opRename, HiddenName(ch.Name, partitions[0])
	plan.settingsChange = hiddenSince(ch.HideAt)
	return s.log.state.committed.level.Require(SafeDefaultsLevel, "a deletion that can be undone")
}

// planUndelete completes the plan for bringing back a hidden topic.
func (s planner) planUndelete(ch *Change, count int, view views, counters *topicCounters, plan *changePlan) error {
	creation := Change{Op: Create, Name: ch.NewName, Partitions: uint32(count)}
	if _, err := s.topicToChange(&creation, view); err != nil {
		return err
	}
	plan.op, plan.newName = opRename, ch.NewName
	plan.settingsChange = plan.oldSettings.undeleted(ch.Name, ch.NewName)
	return s.topics.limit.checkPartitionCount(&creation, 0, counters)
}
