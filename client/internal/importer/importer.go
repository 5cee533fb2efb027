// Package importer copies topics from a Kafka cluster to Zue with their offsets, and then the offsets of groups, and ACLs. It only reads
// from the source. It saves no state: the ends of the partitions in Zue say where to continue. docs/internals/import.md has the design.
package importer

import (
	"regexp"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/client"
)

// Selection selects topics by their whole names. The zero value selects all.
type Selection struct {
	Topics, Exclude *regexp.Regexp // nil: all, and none
}

// Has reports whether a topic is selected.
func (s Selection) Has(topic string) bool {
	return (s.Topics == nil || s.Topics.MatchString(topic)) && (s.Exclude == nil || !s.Exclude.MatchString(topic))
}

// Options configures an [Importer]. Only Selection and BytesPerSecond are optional.
type Options struct {
	Source *kgo.Client
	// Zue and ZueKafka are an administrator's clients of the same cluster, for its two protocols.
	Zue      *client.Client
	ZueKafka *kgo.Client

	Selection Selection
	// BytesPerSecond limits the rate at which records are read from the source; 0 means no limit.
	BytesPerSecond int
	// Timeout limits each request.
	Timeout time.Duration
	// Warn gets each event that the user must know of, and that does not end the work. Calls do not overlap.
	Warn func(message string)
}

// Importer imports topics. Only [Importer.Progress] may be called concurrently with another method.
type Importer struct {
	o      Options
	source source
	// begunOnly leaves out the topics whose import has not begun.
	begunOnly bool

	settings   settingsCheck
	configured map[uint32]bool  // the topics that have the source's settings, by the number of their first partition
	verified   map[uint32]int32 // the source's leader epoch in which each partition was found to be a prefix of its original
	starts     map[uint32]int64 // the source's start of each partition in the last round

	records, bytes, lag, refused, compared atomic.Int64
	lagKnown                               atomic.Bool

	mu      sync.Mutex // guards the following fields, which lanes share
	warned  map[string]bool
	stopped map[string]*conflict     // the topics with a record that Zue cannot store, by name
	copies  map[string]*client.Topic // a cache, by name
}

// New returns an importer. The caller closes the clients.
func New(o Options) *Importer {
	return &Importer{
		o: o, source: source{Client: o.Source, timeout: o.Timeout, pace: pacer{bytesPerSecond: o.BytesPerSecond}},
		settings:   settingsCheck{zue: o.ZueKafka, timeout: o.Timeout},
		configured: map[uint32]bool{}, verified: map[uint32]int32{}, starts: map[uint32]int64{},
		warned: map[string]bool{}, stopped: map[string]*conflict{}, copies: map[string]*client.Topic{},
	}
}

// Progress says what an importer has done since it was created.
type Progress struct {
	Records int64 `json:"records"` // that it has copied
	Bytes   int64 `json:"bytes"`   // of their batches
	// Lag is the number of offsets that Zue lacks, as of the last survey. It includes gaps and open transactions. It is -1 if
	// the end of any partition is unknown.
	Lag      int64 `json:"lag"`
	Refused  int64 `json:"refused_topics"` // that cannot be imported, and do not count for Lag
	Compared int64 `json:"compared"`       // records of the source that [Importer.Finish] has compared
}

// Progress returns the progress. It does not block.
func (im *Importer) Progress() Progress {
	p := Progress{im.records.Load(), im.bytes.Load(), max(im.lag.Load(), 0), im.refused.Load(), im.compared.Load()}
	if !im.lagKnown.Load() {
		p.Lag = -1
	}
	return p
}

// maxWarned is the number of warnings that an importer remembers.
const maxWarned = 10_000

// warn passes a message to Options.Warn, unless it has done so recently.
func (im *Importer) warn(message string) {
	im.mu.Lock()
	defer im.mu.Unlock()
	if im.warned[message] {
		return
	}
	if len(im.warned) == maxWarned {
		clear(im.warned)
	}
	im.warned[message] = true
	im.o.Warn(message)
}
