package core

import (
	"errors"
	"fmt"
	"math"
	"slices"

	pb "go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage"
)

// placeholderData is dummy data for raft entries whose bodies are still on the disk. When raft builds a message for a
// lagging follower, it needs only each entry's length, so it gets a slice of this array. Another goroutine reads the
// real bodies later, so that appends do not wait for the disk. The array is never accessed, so it takes no physical
// memory.
var placeholderData [EnvelopeBytes + storage.MaxEntryBytes]byte

// Placeholder returns a raft entry with dummy data of the right length, for a log entry whose body of bodyBytes bytes
// is still on the disk. [Message.Load] reads the real body before the entry is sent.
func Placeholder(index, term uint64, bodyBytes int) *pb.Entry {
	return &pb.Entry{
		Index: &index,
		Term:  &term,
		Type:  pb.EntryNormal.Enum(),
		Data:  placeholderData[:EnvelopeBytes+bodyBytes],
	}
}

// isPlaceholder reports whether the entry's body has yet to be read from the log. The data of such an entry points to a
// shared dummy array.
func isPlaceholder(e *pb.Entry) bool {
	return len(e.GetData()) > 0 && &e.Data[0] == &placeholderData[0]
}

// errReplaced reports that an entry that was about to be sent is no longer in the log, because a new leader's entry has
// taken its index.
var errReplaced = errors.New("the entry was replaced")

// entries returns the entries of the message.
func (m *Message) entries() []*pb.Entry {
	if m.Kind == KindRaft {
		return m.Raft.GetEntries()
	}
	return m.Entries
}

// NeedsLoad reports whether [Message.Load] must read entries from the log into the message before it is sent. The core
// leaves that disk read to its caller, and puts placeholders (entries without their bodies) into raft's messages.
func (m *Message) NeedsLoad() bool {
	return m.needsStoredEntries() || len(m.loaded) == 0 && slices.ContainsFunc(m.entries(), isPlaceholder)
}

// loadStoredLater marks a response to a node that copies the log, so that [Message.Load] reads its entries from the
// disk on another goroutine. Load needs the metadata in topics to leave out the batches of aborted transactions.
func (m *Message) loadStoredLater(topics *catalog.Reader) { m.topics = topics }

// needsStoredEntries reports whether m responds to a node that copies the log, and its entries have yet to be read from
// the disk. Only such a message holds the topics' metadata, which the read needs.
func (m *Message) needsStoredEntries() bool { return m.topics != nil }

// Bytes returns the total size of the entries that [Message.Load] has read from the log for this message.
func (m *Message) Bytes() (n int) {
	if m.Stored != nil { // entries in their on-disk form
		n = len(m.Stored.Bytes)
	}
	for i := range m.loaded { // decoded entries
		n += len(m.loaded[i].Body)
	}
	return n
}

// Load prepares a message for sending if NeedsLoad returns true. Some of its entries are then placeholders without a
// body. Load reads and verifies the bodies from log, the sender's log, and returns the complete message. Long bodies
// stay in the mapped file, so call release exactly once, after the message was sent. Load may wait for the disk, and
// may be called from any goroutine.
//
// If Load returns an error, pass it to [Core.LoadFailed], and drop the later messages that are queued for the same
// node. loaded is then either a shorter message with the entries before the error, or nil, and so is release.
func (m *Message) Load(log *storage.Log) (loaded *Message, release func(), err error) {
	if m.needsStoredEntries() {
		return m.loadStored(log)
	}
	entries := m.entries()
	// Read only up to the last placeholder. The entries after it already have their bodies.
	needed := len(entries)
	for !isPlaceholder(entries[needed-1]) {
		needed--
	}
	stored, lease, err := log.ReadEntries(nil, entries[0].GetIndex(), entries[needed-1].GetIndex(), math.MaxInt)
	// Count the entries that are unchanged. A new leader may have replaced some since the message was made.
	unchanged := 0
	for unchanged < min(needed, len(stored)) && stored[unchanged].Term == entries[unchanged].GetTerm() {
		unchanged++
	}
	if err == nil && unchanged < needed {
		err = errReplaced
		if unchanged == len(stored) {
			err = whyUnreadable(log, entries[unchanged].GetIndex())
		}
	}
	// Copy the short bodies out of the mapped file now, because Encode could not report a disk error.
	if copyErr := copySmall(lease, stored[:unchanged]); copyErr != nil {
		unchanged, err = 0, copyErr
	}
	if err != nil {
		at := entries[min(unchanged, needed-1)]
		err = &loadError{index: at.GetIndex(), term: at.GetTerm(), err: err}
	}
	if unchanged == 0 && m.Kind == KindRaft {
		lease.Release()
		return nil, nil, err
	}
	result := *m
	if unchanged < needed {
		result.truncate(unchanged)
	}
	result.loaded = stored[:unchanged]
	return &result, lease.Release, err
}

// whyUnreadable finds out why a read of the log has stopped early, before the entry at index, by reading that entry
// alone. If that succeeds, a new leader's entry has taken the index in the meantime.
func whyUnreadable(log *storage.Log, index uint64) error {
	_, lease, err := log.ReadEntries(nil, index, index, 0)
	if err != nil {
		return err
	}
	lease.Release()
	return errReplaced
}

// loadStored reads the entries that another node has requested in order to copy the log, and returns a copy of the
// response m that contains them. It leaves out the batches of aborted transactions. Call release after sending.
func (m *Message) loadStored(log *storage.Log) (loaded *Message, release func(), err error) {
	result := *m
	result.topics = nil // marks the copy as loaded
	view := m.topics.LogView()
	stored, lease, err := log.ReadStored(m.FirstIndex-1, m.LastIndex, maxCopyBytes)
	if err == nil {
		// Always true, except in test builds that inject this bug.
		if !planted.Bug("aborted batches copied") {
			stored.RawEntries, err = stored.Filter(view.WithoutAborted)
		}
	}
	if err != nil {
		return &result, lease.Release, err // without entries: the other node asks another member
	}
	result.Source.CleanedAsOf = log.CleanedAsOfIndex()
	// Source tells the recipient how far this node had cleaned its log before the read. Send the entries only if
	// neither the cleaner nor a repair has made that untrue since.
	if result.Source.ConfirmAfterRead(m.topics.Watermarks(), m.topics.SavedCleaningState(), view.LastStableIndex) {
		result.Stored, result.Origin = &stored, log.Origin()
	}
	return &result, lease.Release, nil
}

// copySmall copies the short entry bodies out of the memory-mapped segment. Message.Encode would otherwise read them
// from the mapping, and it cannot report a disk error.
func copySmall(lease storage.Lease, stored []storage.Entry) (err error) {
	size := 0
	for i := range stored {
		if len(stored[i].Body) < copyBelowBytes {
			size += len(stored[i].Body)
		}
	}
	b := make([]byte, 0, size)
	for i := range stored {
		if body := stored[i].Body; len(body) < copyBelowBytes {
			at := len(b)
			if b, err = lease.Append(b, body); err != nil {
				return err
			}
			stored[i].Body = b[at:len(b):len(b)]
		}
	}
	return nil
}

// truncate shortens the message to n entries. It does not change data that other messages share.
func (m *Message) truncate(n int) {
	if m.Kind != KindRaft {
		m.Entries = m.Entries[:n]
		return
	}
	shorter := &pb.Message{}
	m.Raft.ProtoReflect().Range(func(field protoreflect.FieldDescriptor, value protoreflect.Value) bool {
		shorter.ProtoReflect().Set(field, value) // proto.Clone would copy the entries
		return true
	})
	shorter.Entries = m.Raft.Entries[:n]
	m.Raft = shorter
}

// loadError reports an entry that could not be loaded.
type loadError struct {
	index, term uint64
	err         error
}

func (e *loadError) Error() string {
	return fmt.Sprintf("load entry %d of term %d: %v", e.index, e.term, e.err)
}

func (e *loadError) Unwrap() error { return e.err }

// LoadFailed tells the core that [Message.Load] could not read the entries of an outgoing message. The core starts a
// repair if they are damaged, and tells raft that the message was lost, so that raft tries again.
func (c *Core) LoadFailed(m *Message, err error) {
	defer c.recoverPanic()
	if damage := storage.DamageIn(err); m.Kind == KindStored && damage != nil {
		// The message was for a node that copies the log outside raft, so raft need not be told.
		c.Damaged(damage)
		return
	}
	var failure *loadError
	if c.err != nil || c.rawNode == nil || !errors.As(err, &failure) {
		return
	}
	term, termErr := c.raftLog.Term(failure.index)
	stillInLog := termErr == nil && term == failure.term && failure.err != errReplaced
	if stillInLog {
		_ = c.raftLog.readError(failure.index, failure.err) // records the damage or a fatal error
	}
	if c.raftLog.failed != nil {
		c.fail(c.raftLog.failed)
	}
	c.reportDamage()
	if m.Kind == KindRaft {
		c.rawNode.ReportUnreachable(m.Raft.GetTo())
	}
}
