package wire

import (
	"fmt"
)

const (
	// MaxTopicName is the maximum length of a name in these messages, in bytes. Topics have shorter names: the server
	// refuses others with [CodeInvalidTopic].
	MaxTopicName = 1000

	// MaxTopics is the maximum number of changes in a [TopicChangeRequest], and of names in a [TopicsRequest].
	MaxTopics = 10_000

	// MaxSettings is the maximum number of settings in a [TopicChange].
	MaxSettings = 64

	// MaxSettingText is the maximum length of the name and of the value of a setting, in bytes.
	MaxSettingText = 100

	// MaxPartMessage is the maximum length in bytes of the message of an error that concerns only a part of a request.
	MaxPartMessage = 1000
)

// TopicChangeRequest creates, deletes and changes topics. Each change succeeds or fails independently of the others.
// The response is a [TopicChangeResponse] or an [Error].
type TopicChangeRequest struct {
	Log LogID
	// Changes has 1 to [MaxTopics] changes, at most one for each topic.
	Changes []TopicChange
}

// TopicChange is a change of one topic.
type TopicChange struct {
	Op TopicOp
	// Partitions is the number of partitions that the topic will have; 0 for [DeleteTopic] and [AlterTopic].
	Partitions uint32
	Name       string // UTF-8, at most [MaxTopicName] bytes
	// Settings are settings of the topic, at most [MaxSettings]. [AlterTopic] leaves the other settings as they are.
	// Empty for [DeleteTopic] and [GrowTopic].
	Settings []SettingChange
	// Import makes [CreateTopic] begin an import, [AlterTopic] finish it, and [DeleteTopic] abort it. It needs an administrator.
	// Until the finish, the topic accepts only an [ImportRequest].
	Import bool
	// Source names the original of a new import, with 1 to [MaxSettingText] printable ASCII characters and no space. Otherwise it is ignored.
	Source string
	// First is the number of the first partition of the topic whose import is finished. So a topic that was created again is not
	// finished by mistake. Other changes ignore it.
	First uint32
}

// SettingChange is a change of one setting of a topic.
type SettingChange struct {
	Name string // Kafka's name, such as "retention.ms": UTF-8, at most [MaxSettingText] bytes
	// Value is the new value: UTF-8, at most [MaxSettingText] bytes. "" means that the topic uses the server's default.
	Value string
}

// TopicOp says what a [TopicChange] does.
type TopicOp uint8

// The kinds of changes.
const (
	// CreateTopic creates a topic.
	CreateTopic TopicOp = 1
	// DeleteTopic deletes a topic and its records.
	DeleteTopic TopicOp = 2
	// GrowTopic adds partitions to a topic.
	GrowTopic TopicOp = 3
	// AlterTopic changes settings of a topic.
	AlterTopic TopicOp = 4
)

// TopicChangeResponse answers a [TopicChangeRequest].
type TopicChangeResponse struct {
	// Errors has an element for each change of the request, in the same order: nil if the change was made. Each message
	// is truncated to [MaxPartMessage] bytes, and Leader is not transmitted.
	Errors []*Error
}

// TopicsRequest asks for the partitions of topics. The response is a [TopicsResponse] or an [Error].
type TopicsRequest struct {
	Log LogID
	// Usage asks for the settings of each topic, and for the offsets and the size of each partition.
	Usage bool
	// Names has the wanted topics, at most [MaxTopics]. If it is empty, the response has the topics whose names are
	// greater than After, in the order of their bytes.
	Names []string
	After string // empty if there are Names
}

// TopicsResponse answers a [TopicsRequest].
type TopicsResponse struct {
	// More reports that further topics did not fit. A client asks for them with the remaining Names, or with the name of
	// the last topic as After.
	More   bool
	Topics []Topic
}

// Topic is a topic in a [TopicsResponse].
type Topic struct {
	Name string
	// Partitions are in the order in which keys are assigned to them. Empty if the topic does not exist.
	Partitions []TopicPartition
	// Settings has the topic's own settings, and the defaults that have an effect.
	// Empty if the topic does not exist, or the request does not have Usage.
	Settings []Setting
	// Source is that of the topic's import, or "". Importing says that the import is not finished. Both need Usage.
	Source    string
	Importing bool
}

// Setting is a setting of a [Topic].
type Setting struct {
	Name  string // Kafka's name, such as "retention.ms"
	Value string
	Own   bool // the topic has this value itself; otherwise it is the server's default
}

// TopicPartition is a partition of a [Topic]. All fields except Number are 0 unless the request has Usage.
type TopicPartition struct {
	Number     uint32 // identifies the partition in all requests, and is never used again
	First, End uint64 // its first offset, and the end offset of its committed records
	Withheld   uint64 // number of offsets from End on, which an open transaction holds back
	Bytes      uint64 // length of the batches that readers see
	// TieredBytes is the part of Bytes that is only in the bucket.
	TieredBytes uint64
}

// TrimRequest removes the records of a partition before an offset. The response is a [TrimResponse] or an [Error].
type TrimRequest struct {
	Log       LogID
	Partition uint32
	Before    uint64 // at most the end offset
}

// TrimResponse answers a [TrimRequest].
type TrimResponse struct {
	First uint64 // the first offset of the partition; above Before if older records had been removed already
}

// Sizes of the fixed parts of payloads and of their elements.
const (
	topicChangeFixed    = 1 + 4 + lengthSize + countSize
	settingChangeFixed  = 2 * lengthSize
	topicFixed          = 2*lengthSize + 2*countSize + 1
	settingFixed        = 2*lengthSize + 1
	topicPartitionFixed = 4 + 8 + 8 + 8 + 8 + 8
	partErrorFixed      = codeSize + lengthSize
)

// AppendTo appends the frame to dst and returns the longer slice. It truncates long names and values.
func (m TopicChangeRequest) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }

// AppendTo appends the frame to dst and returns the longer slice.
func (m TopicChangeResponse) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }

// AppendTo appends the frame to dst and returns the longer slice. It truncates long names.
func (m TopicsRequest) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }

// AppendTo appends the frame to dst and returns the longer slice. The topics must fit in a frame.
func (m TopicsResponse) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }

// AppendTo appends the frame to dst and returns the longer slice.
func (m TrimRequest) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }

// AppendTo appends the frame to dst and returns the longer slice.
func (m TrimResponse) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }

// partMessageLen returns the encoded length of the message of e, which may be nil.
func partMessageLen(e *Error) int {
	if e == nil {
		return 0
	}
	return len(truncateText(e.Message, MaxPartMessage))
}

func (c *codec) topicChange(t *TopicChange) {
	const importBit = 0x80
	op := uint8(t.Op)
	if t.Import {
		op |= importBit
	}
	c.uint8(&op, "operation")
	if c.parsing {
		t.Op, t.Import = TopicOp(op&^importBit), op&importBit != 0
	}
	c.uint32(&t.Partitions, "number of partitions")
	c.truncated(&t.Name, "name", MaxTopicName)
	for i := range list(c, &t.Settings, "settings", 0, MaxSettings, settingChangeFixed) {
		c.settingChange(&t.Settings[i])
	}
	if t.Import && t.Op == CreateTopic {
		c.truncated(&t.Source, "source", MaxSettingText)
	}
	if t.Import && t.Op == AlterTopic {
		c.partition(&t.First)
	}
	switch {
	case t.Import && t.Op == GrowTopic:
		c.fail(fmt.Sprintf("import with operation %d", t.Op))
	case t.Op < CreateTopic || t.Op > AlterTopic:
		c.fail(fmt.Sprintf("operation is %d: must be 1 to 4", t.Op))
	case t.Partitions != 0 && (t.Op == DeleteTopic || t.Op == AlterTopic):
		c.fail(fmt.Sprintf("number of partitions with operation %d", t.Op))
	case len(t.Settings) > 0 && (t.Op == DeleteTopic || t.Op == GrowTopic):
		c.fail(fmt.Sprintf("settings with operation %d", t.Op))
	}
}

func (c *codec) settingChange(s *SettingChange) {
	c.truncated(&s.Name, "name of the setting", MaxSettingText)
	var value []byte // null for the default
	if s.Value != "" {
		value = []byte(truncateText(s.Value, MaxSettingText))
	}
	c.bytes(&value, "value of the setting", MaxSettingText, true)
	if value != nil && len(value) == 0 {
		c.fail("value of the setting is empty: the length must be -1 for the default")
	}
	if c.parsing {
		s.Value = c.utf8(value, "value of the setting")
	}
}

func (c *codec) topic(t *Topic) {
	c.truncated(&t.Name, "name", MaxTopicName)
	for i := range list(c, &t.Partitions, "partitions", 0, MaxFrame, topicPartitionFixed) {
		c.partition(&t.Partitions[i].Number)
		c.uint64(&t.Partitions[i].First, "first offset")
		c.uint64(&t.Partitions[i].End, "end offset")
		c.uint64(&t.Partitions[i].Withheld, "withheld")
		c.uint64(&t.Partitions[i].Bytes, "bytes")
		c.uint64(&t.Partitions[i].TieredBytes, "tiered bytes")
	}
	for i := range list(c, &t.Settings, "settings", 0, MaxFrame, settingFixed) {
		c.truncated(&t.Settings[i].Name, "name of the setting", MaxSettingText)
		c.truncated(&t.Settings[i].Value, "value of the setting", MaxSettingText)
		c.bool(&t.Settings[i].Own, "own")
	}
	c.truncated(&t.Source, "source", MaxSettingText)
	c.bool(&t.Importing, "importing")
}

// partError encodes or parses an error that concerns only a part of a request; nil means that the part succeeded.
func (c *codec) partError(v **Error) {
	var code Code
	var message []byte // null without an error
	if e := *v; e != nil {
		code, message = e.Code, []byte(truncateText(e.Message, MaxPartMessage))
	}
	c.uint8((*uint8)(&code), "code")
	c.bytes(&message, "message", MaxPartMessage, true)
	if message == nil && code != 0 {
		c.fail(fmt.Sprintf("%s without a message", code))
	}
	if c.parsing && message != nil {
		*v = &Error{Code: code, Message: c.utf8(message, "message")}
	}
}
