//go:build upgrade

package upgrade

import (
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/zue-log/zue/client"
)

// ledger remembers the outcome of each write to a topic. One task uses it, and the checker while that task is paused.
type ledger struct {
	topic      string
	partitions int
	valueSize  int
	// retainedBytes is the topic's retention.bytes, or 0 if it keeps all records.
	retainedBytes int

	firstID int // of writes[0]; earlier writes were trimmed
	writes  []*write
}

// write is an append or a transaction, whose records must be stored together or not at all.
type write struct {
	id      int
	records int
	// positions says where the records are. It is nil unless they were acknowledged, or a check has found them.
	positions []position
	// undone says that the records must not be readable, because they were refused or aborted.
	undone bool
}

type position struct {
	Partition int    `json:"partition"`
	Offset    uint64 `json:"offset"`
}

// addLedger creates a topic with a ledger, and adds the ledger's checker.
func (w *workload) addLedger(name string, partitions int, settings client.Settings) (*ledger, *client.Topic) {
	l := &ledger{topic: name, partitions: partitions, valueSize: 100}
	w.ledgers[name] = l
	w.addChecker("records of "+name, l.check)
	return l, w.createTopic(name, partitions, settings)
}

func (l *ledger) nextID() int { return l.firstID + len(l.writes) }

// begin notes a write whose outcome is not known yet.
func (l *ledger) begin(records int) *write {
	w := &write{id: l.nextID(), records: records}
	l.writes = append(l.writes, w)
	return w
}

func (l *ledger) forgetBefore(id int) {
	l.writes = slices.Delete(l.writes, 0, id-l.firstID)
	l.firstID = id
}

// value returns the value of a record of a write, such as "17 0 jobs ....".
func (l *ledger) value(w *write, index int) string {
	text := fmt.Sprintf("%d %d %s ", w.id, index, l.topic)
	return text + strings.Repeat(".", l.valueSize-len(text))
}

// writeID returns the id of the write that has a value, or -1 for a value that no ledger has made.
func writeID(value string) int {
	number, _, _ := strings.Cut(value, " ")
	id, err := strconv.Atoi(number)
	if err != nil {
		return -1
	}
	return id
}

// check requires that each acknowledged write is in the topic exactly once, at its offsets, that no refused or aborted
// write is, that each other write is there entirely or not at all, and that the topic has nothing else.
func (l *ledger) check(c *contents) error {
	records := c.topics[l.topic]
	found := map[string]position{}
	for _, r := range records {
		if earlier, ok := found[r.value]; ok {
			return fmt.Errorf("%.20q is at %+v and at %+v", r.value, earlier, r.position)
		}
		found[r.value] = r.position
	}
	logStart, err := l.checkRetention(records)
	if err != nil {
		return err
	}
	for _, w := range l.writes {
		var positions []position
		for i := range w.records {
			value := l.value(w, i)
			if p, ok := found[value]; ok {
				positions = append(positions, p)
				delete(found, value)
			}
		}
		if err := w.check(positions, logStart); err != nil {
			return err
		}
	}
	for value, p := range found {
		return fmt.Errorf("%q at %+v was never written, or was trimmed", value, p)
	}
	return nil
}

// checkRetention requires that retention has left enough records, and returns the offset before which records may be
// missing. A topic with retention has one partition.
func (l *ledger) checkRetention(records []record) (logStart uint64, err error) {
	if l.retainedBytes == 0 {
		return 0, nil
	}
	// The limit also counts the header of each batch, which is smaller than a value.
	if 2*len(records)*l.valueSize < l.retainedBytes {
		return 0, fmt.Errorf("only %d records are left, although retention.bytes is %d", len(records), l.retainedBytes)
	}
	return records[0].Offset, nil
}

// check compares a write's outcome with the positions at which its records were found.
func (w *write) check(found []position, logStart uint64) error {
	switch {
	case w.undone && found != nil:
		return fmt.Errorf("write %d was refused or aborted, but is at %+v", w.id, found)
	case found != nil && len(found) < w.records:
		return fmt.Errorf("write %d has %d records, but only those at %+v exist", w.id, w.records, found)
	case w.positions == nil:
		w.positions = found // once a reader has seen the records, they must stay
	case w.positions[0].Offset < logStart:
		// Retention has removed the record.
	case !slices.Equal(found, w.positions):
		return fmt.Errorf("write %d must be at %+v, but is at %+v", w.id, w.positions, found)
	}
	return nil
}
