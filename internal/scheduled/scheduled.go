// Package scheduled converts between a record and the form in which it waits in a schedule topic. There, the key is an
// id, and headers say when and how the record is to be appended. docs/guides/scheduling.md describes them.
package scheduled

import (
	"bytes"
	"crypto/rand"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/storage/batch"
)

// The headers of a scheduled record. Only AtHeader is required. None of them reaches the target.
const (
	// AtHeader has the time: RFC 3339, or milliseconds since 1970.
	AtHeader = headerPrefix + "at"
	// KeyHeader has the key for the target, which may be null. Without the header, the id is the key.
	KeyHeader = headerPrefix + "key"
	// PartitionHeader has the index of the target's partition. Without the header, the key decides.
	PartitionHeader = headerPrefix + "partition"
	// TombstoneHeader, if it is "true", makes the value null. A null value itself would cancel the id.
	TombstoneHeader = headerPrefix + "tombstone"

	headerPrefix = "zue-schedule-"
)

const (
	// MaxID is the maximum length of an id, in bytes.
	MaxID = 255
	// AnyPartition is the [Record.Partition] of a record whose key decides.
	AnyPartition = -1

	// Times must lie in this range of milliseconds since 1970, from 2001 to 2286. Others are mistakes, such as an unset
	// variable.
	minMillis, maxMillis = 1_000_000_000_000, 9_999_999_999_999
	millisDigits         = 13
)

// Record is a scheduled record.
type Record struct {
	// Record is what the target gets. Its offset and timestamp are unused.
	batch.Record
	ID []byte
	// At is when the record is due, in milliseconds since 1970.
	At        int64
	Partition int32
}

// New returns a record that is due at a time, in the partition that its key chooses. If id is empty, it gets a random one.
func New(r batch.Record, id string, at time.Time) (Record, error) {
	if id == "" {
		id = rand.Text()
	}
	millis, err := Millis(at)
	if err != nil {
		return Record{}, fmt.Errorf("the time %s: %w", at.UTC().Format(time.RFC3339), err)
	}
	return Record{Record: r, ID: []byte(id), At: millis, Partition: AnyPartition}, CheckID([]byte(id))
}

// ParseTime parses a time that a user has chosen for a record. zone is as for [units.ParseInstant].
func ParseTime(text string, zone *time.Location) (time.Time, error) {
	at, err := units.ParseInstant(text, zone)
	if err == nil {
		_, err = Millis(at)
	} else if _, notDuration := units.ParseDuration(text); notDuration == nil {
		err = errors.New("is a duration, but must be a time: give it as the delay")
	}
	return at, err
}

// Millis converts a time for [Record.At]. It rounds up, so that no record is early.
func Millis(at time.Time) (int64, error) {
	if at.Before(time.UnixMilli(minMillis)) || at.After(time.UnixMilli(maxMillis)) {
		return 0, errors.New("must be between the years 2002 and 2285")
	}
	return at.Add(time.Millisecond - 1).UnixMilli(), nil
}

// CheckID returns an error unless a scheduled record can have this id.
func CheckID(id []byte) error {
	if len(id) == 0 || len(id) > MaxID {
		return fmt.Errorf("the id of a scheduled record, which is its key in the schedule topic, has %s: must have 1 to %d",
			units.Count(len(id), "byte"), MaxID)
	}
	return nil
}

// Encode returns the record for the schedule topic. It shares memory with r.
func (r *Record) Encode() batch.Record {
	stored := batch.Record{Key: r.ID, Value: r.Value}
	stored.Headers = append(make([]batch.RecordHeader, 0, len(r.Headers)+2), r.Headers...)
	add := func(name string, value []byte) {
		stored.Headers = append(stored.Headers, batch.RecordHeader{Key: []byte(name), Value: value})
	}
	add(AtHeader, time.UnixMilli(r.At).UTC().AppendFormat(nil, time.RFC3339Nano))
	if !bytes.Equal(r.Key, r.ID) {
		add(KeyHeader, r.Key)
	}
	if r.Partition != AnyPartition {
		add(PartitionHeader, strconv.AppendInt(nil, int64(r.Partition), 10))
	}
	if r.Value == nil {
		stored.Value = []byte{}
		add(TombstoneHeader, []byte("true"))
	}
	return stored
}

// Decode parses a record of a schedule topic. The result shares memory with it. If cancels is true, the record is a
// tombstone, and the result has only an id.
func Decode(stored *batch.Record) (r Record, cancels bool, err error) {
	r = Record{Record: batch.Record{Key: stored.Key, Value: stored.Value}, ID: stored.Key, Partition: AnyPartition}
	cancels = stored.Value == nil
	if err := CheckID(r.ID); err != nil {
		return r, cancels, err
	}
	for i, h := range stored.Headers {
		if len(h.Key) < len(headerPrefix) || !bytes.EqualFold(h.Key[:len(headerPrefix)], []byte(headerPrefix)) {
			r.Headers = append(r.Headers, h)
			continue
		}
		if cancels {
			return r, true, fmt.Errorf("a record with the header %.50q has a null value, which would cancel its id: "+
				"send a value, and %s=true if the target is to get a null", h.Key, TombstoneHeader)
		}
		if err := r.set(h); err != nil {
			return r, false, fmt.Errorf("header %.50q with the value %.50q: %w", h.Key, h.Value, err)
		}
		for _, earlier := range stored.Headers[:i] { // at most four headers get here
			if bytes.Equal(earlier.Key, h.Key) {
				return r, false, fmt.Errorf("the header %s occurs twice", h.Key)
			}
		}
	}
	if r.At == 0 && !cancels {
		return r, false, fmt.Errorf("a scheduled record needs the header %s, with a time such as 2026-01-05T10:00:00Z", AtHeader)
	}
	return r, cancels, nil
}

// set applies one of the headers of a scheduled record.
func (r *Record) set(h batch.RecordHeader) (err error) {
	switch string(h.Key) {
	case AtHeader:
		r.At, err = parseTime(string(h.Value))
	case KeyHeader:
		r.Key = h.Value
	case PartitionHeader:
		r.Partition, err = units.ParseBetween[int32](string(h.Value), 0, 1<<31-1)
	case TombstoneHeader:
		switch strings.ToLower(strings.TrimSpace(string(h.Value))) {
		case "true":
			r.Value = nil
		case "false":
		default:
			err = errors.New("must be true or false")
		}
	default:
		err = fmt.Errorf("unknown name: use %s, %s, %s or %s", AtHeader, KeyHeader, PartitionHeader, TombstoneHeader)
	}
	return err
}

// parseTime parses the value of AtHeader. A time needs its zone, because the producer's is unknown.
func parseTime(text string) (int64, error) {
	if len(text) == millisDigits { // the general parser takes ten times as long
		if n, err := strconv.ParseInt(text, 10, 64); err == nil && n >= minMillis {
			return n, nil
		}
	}
	at, err := units.ParseInstant(text, nil)
	if err != nil {
		return 0, err
	}
	return Millis(at)
}
