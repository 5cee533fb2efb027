// Package importer migrates topics from a Kafka cluster, called the source, to Zue. Records keep their offsets, so the
// committed offsets of groups stay valid. The importer only reads from the source.
//
// [Importer.Plan] is a dry run, [Importer.Run] copies records while the source is in use, and [Importer.Finish]
// verifies the copy, copies committed offsets and ACLs, and opens the topics for appends. If the source is lost
// before that, [Importer.FinishWithoutSource] opens the topics as they are.
//
// The importer needs no saved state to continue. It works in rounds, each of which takes a snapshot of the topics and
// offsets of both clusters, and continues at the end offsets in Zue. docs/internals/import.md describes the design.
package importer

import (
	"regexp"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sr"

	"github.com/zue-log/zue/client"
)

// Selection selects topics by their whole names. The zero value selects all.
type Selection struct {
	Topics  *regexp.Regexp // the topics to include; nil includes all
	Exclude *regexp.Regexp // the topics to leave out; nil leaves out none
}

// Has reports whether a topic is selected.
func (s Selection) Has(topic string) bool {
	return (s.Topics == nil || s.Topics.MatchString(topic)) && (s.Exclude == nil || !s.Exclude.MatchString(topic))
}

// Options configures an [Importer]. Only Brokers, Selection, BytesPerSecond and the fields about schemas are optional.
type Options struct {
	Source *kgo.Client
	// Brokers has addresses of the source, at which [Importer.FinishWithoutSource] checks that it is down.
	Brokers []string
	// Zue and ZueKafka connect to the target cluster as an administrator, with Zue's protocol and with Kafka's.
	Zue      *client.Client
	ZueKafka *kgo.Client

	// Registry is the source's schema registry. Its subjects are copied, except for those that match ExcludeSubjects.
	Registry        *sr.Client
	ExcludeSubjects *regexp.Regexp
	// SkipSchemas confirms that Registry is nil on purpose.
	SkipSchemas bool
	// AllowUndecodable confirms that Registry is the right one, even if records do not fit its schemas.
	AllowUndecodable bool

	Selection Selection
	// BytesPerSecond limits the rate at which records are read from the source; 0 means no limit.
	BytesPerSecond int
	// Timeout limits each request.
	Timeout time.Duration
	// Warn is called for each problem that the user should know about, but that does not stop the import. It is not
	// called concurrently.
	Warn func(message string)
}

// Importer copies topics from a Kafka cluster to Zue, preserving their offsets. Only [Importer.Progress] may be called
// concurrently with another method.
type Importer struct {
	opts   Options
	source source
	// begunOnly leaves out the topics whose import has not begun.
	begunOnly bool

	settings settingsCheck

	registry     registry
	schemaChecks schemaChecks

	// These maps are keyed by Zue's cluster-wide partition number. A topic is represented by its first partition.
	settingsCopied    map[uint32]bool  // the topics whose settings have been copied
	verifiedEpochs    leaderEpochs     // the source's leader epoch at the last successful check for truncation
	previousLogStarts map[uint32]int64 // the source's log start offset in the previous round

	// The counters that Progress reports.
	records, bytes, lag, refused, compared, schemas atomic.Int64
	lagKnown                                        atomic.Bool

	mu        sync.Mutex // guards the following fields, which the copying goroutines share
	warned    map[string]bool
	suspended map[string]*conflict     // the topics with a record that Zue cannot store, by name
	copies    map[string]*client.Topic // a cache, by name
}

// New returns an importer. The caller closes the clients.
func New(o Options) *Importer {
	return &Importer{
		opts:              o,
		source:            source{Client: o.Source, timeout: o.Timeout, pace: pacer{bytesPerSecond: o.BytesPerSecond}},
		settings:          settingsCheck{zue: o.ZueKafka, timeout: o.Timeout},
		registry:          registry{client: o.Registry, timeout: o.Timeout},
		schemaChecks:      schemaChecks{sampledIDs: map[string]int32{}},
		settingsCopied:    map[uint32]bool{},
		verifiedEpochs:    map[uint32]int32{},
		previousLogStarts: map[uint32]int64{},
		warned:            map[string]bool{},
		suspended:         map[string]*conflict{},
		copies:            map[string]*client.Topic{},
	}
}

// Progress says what an importer has done since it was created.
type Progress struct {
	Records int64 `json:"records"` // number of records copied
	Bytes   int64 `json:"bytes"`   // size of the copied batches
	// Lag is the number of offsets that remain to be copied, up to the source's last known end offsets. It includes
	// gaps and open transactions. It is -1 if the end offset of any partition is unknown.
	Lag      int64 `json:"lag"`
	Refused  int64 `json:"refused_topics"`    // number of topics that cannot be imported; Lag excludes them
	Compared int64 `json:"compared"`          // records of the source that [Importer.Finish] has compared
	Schemas  int64 `json:"schemas,omitempty"` // number of versions of subjects copied
}

// Progress returns the progress. It does not block.
func (im *Importer) Progress() Progress {
	p := Progress{
		Records:  im.records.Load(),
		Bytes:    im.bytes.Load(),
		Lag:      max(im.lag.Load(), 0),
		Refused:  im.refused.Load(),
		Compared: im.compared.Load(),
		Schemas:  im.schemas.Load(),
	}
	if !im.lagKnown.Load() {
		p.Lag = -1
	}
	return p
}

// maxWarned limits the number of warnings that an importer remembers in order not to repeat them.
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
	im.opts.Warn(message)
}
