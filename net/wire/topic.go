package wire

import (
	"encoding/binary"
	"fmt"
)

const (
	// MaxTopicName is the maximum length of a name in these messages, in bytes. Topics have shorter names: the server
	// refuses others with [CodeInvalidTopic].
	MaxTopicName = 1000

	// MaxTopics is the maximum number of changes in a [TopicChangeRequest], and of names in a [TopicsRequest].
	MaxTopics = 10_000

	// MaxSettings is the maximum number of settings in a [TopicChange].
	MaxSettings = 32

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
	// Settings are all settings of the topic. Empty if the topic does not exist, or the request does not have Usage.
	Settings []Setting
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
	First, End uint64 // its first offset, and its end offset
	Bytes      uint64 // length of all batches that were ever appended to it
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
	topicFixed          = lengthSize + 2*countSize
	settingFixed        = 2*lengthSize + 1
	topicPartitionFixed = 4 + 8 + 8 + 8
	partErrorFixed      = codeSize + lengthSize
)

// AppendTo appends the frame to dst and returns the longer slice. It truncates long names and values.
func (m TopicChangeRequest) AppendTo(dst []byte) []byte {
	start := len(dst)
	dst = binary.LittleEndian.AppendUint32(appendHeader(dst, TypeTopicChangeRequest, 0), uint32(m.Log))
	dst = binary.LittleEndian.AppendUint32(dst, uint32(len(m.Changes)))
	for i := range m.Changes {
		c := &m.Changes[i]
		dst = binary.LittleEndian.AppendUint32(append(dst, byte(c.Op)), c.Partitions)
		dst = appendBytes(dst, []byte(truncateText(c.Name, MaxTopicName)))
		dst = binary.LittleEndian.AppendUint32(dst, uint32(len(c.Settings)))
		for _, s := range c.Settings {
			dst = appendBytes(dst, []byte(truncateText(s.Name, MaxSettingText)))
			if s.Value == "" {
				dst = binary.LittleEndian.AppendUint32(dst, ^uint32(0))
			} else {
				dst = appendBytes(dst, []byte(truncateText(s.Value, MaxSettingText)))
			}
		}
	}
	return setLength(dst, start)
}

// AppendTo appends the frame to dst and returns the longer slice.
func (m TopicChangeResponse) AppendTo(dst []byte) []byte {
	start := len(dst)
	dst = binary.LittleEndian.AppendUint32(appendHeader(dst, TypeTopicChangeResponse, 0), uint32(len(m.Errors)))
	for _, e := range m.Errors {
		dst = appendPartError(dst, e)
	}
	return setLength(dst, start)
}

// AppendTo appends the frame to dst and returns the longer slice. It truncates long names.
func (m TopicsRequest) AppendTo(dst []byte) []byte {
	start := len(dst)
	dst = binary.LittleEndian.AppendUint32(appendHeader(dst, TypeTopicsRequest, 0), uint32(m.Log))
	dst = appendBool(dst, m.Usage)
	dst = binary.LittleEndian.AppendUint32(dst, uint32(len(m.Names)))
	for _, name := range m.Names {
		dst = appendBytes(dst, []byte(truncateText(name, MaxTopicName)))
	}
	return setLength(appendBytes(dst, []byte(truncateText(m.After, MaxTopicName))), start)
}

// Size returns the size of the encoded topic in bytes.
func (t *Topic) Size() int {
	n := topicFixed + len(t.Name) + len(t.Partitions)*topicPartitionFixed
	for i := range t.Settings {
		n += settingFixed + len(t.Settings[i].Name) + len(t.Settings[i].Value)
	}
	return n
}

// AppendTo appends the frame to dst and returns the longer slice. The topics must fit in a frame: [Topic.Size].
func (m TopicsResponse) AppendTo(dst []byte) []byte {
	start := len(dst)
	dst = appendBool(appendHeader(dst, TypeTopicsResponse, 0), m.More)
	dst = binary.LittleEndian.AppendUint32(dst, uint32(len(m.Topics)))
	for i := range m.Topics {
		t := &m.Topics[i]
		dst = appendBytes(dst, []byte(truncateText(t.Name, MaxTopicName)))
		dst = binary.LittleEndian.AppendUint32(dst, uint32(len(t.Partitions)))
		for _, p := range t.Partitions {
			dst = binary.LittleEndian.AppendUint32(dst, p.Number)
			dst = binary.LittleEndian.AppendUint64(dst, p.First)
			dst = binary.LittleEndian.AppendUint64(dst, p.End)
			dst = binary.LittleEndian.AppendUint64(dst, p.Bytes)
		}
		dst = binary.LittleEndian.AppendUint32(dst, uint32(len(t.Settings)))
		for _, s := range t.Settings {
			dst = appendBytes(dst, []byte(truncateText(s.Name, MaxSettingText)))
			dst = appendBytes(dst, []byte(truncateText(s.Value, MaxSettingText)))
			dst = appendBool(dst, s.Own)
		}
	}
	return setLength(dst, start)
}

// AppendTo appends the frame to dst and returns the longer slice.
func (m TrimRequest) AppendTo(dst []byte) []byte {
	dst = binary.LittleEndian.AppendUint32(appendHeader(dst, TypeTrimRequest, 4+4+offsetSize), uint32(m.Log))
	dst = binary.LittleEndian.AppendUint32(dst, m.Partition)
	return binary.LittleEndian.AppendUint64(dst, m.Before)
}

// AppendTo appends the frame to dst and returns the longer slice.
func (m TrimResponse) AppendTo(dst []byte) []byte {
	return binary.LittleEndian.AppendUint64(appendHeader(dst, TypeTrimResponse, offsetSize), m.First)
}

// setLength sets the length field of the frame that starts at start and ends with dst.
func setLength(dst []byte, start int) []byte {
	binary.LittleEndian.PutUint32(dst[start:], uint32(len(dst)-start-HeaderSize))
	return dst
}

// appendPartError appends an error that concerns only a part of a request; nil means that the part succeeded.
func appendPartError(dst []byte, e *Error) []byte {
	if e == nil {
		return binary.LittleEndian.AppendUint32(append(dst, 0), ^uint32(0))
	}
	return appendBytes(append(dst, byte(e.Code)), []byte(truncateText(e.Message, MaxPartMessage)))
}

// partMessageLen returns the encoded length of the message of e, which may be nil.
func partMessageLen(e *Error) int {
	if e == nil {
		return 0
	}
	return len(truncateText(e.Message, MaxPartMessage))
}

// ParseTopicChangeRequest parses the payload of a frame of [TypeTopicChangeRequest]. The error is a [*MalformedError].
func ParseTopicChangeRequest(payload []byte) (TopicChangeRequest, error) {
	p := parser{t: TypeTopicChangeRequest, b: payload}
	m := TopicChangeRequest{Log: LogID(p.uint32("log"))}
	m.Changes = make([]TopicChange, p.count("changes", 1, MaxTopics, topicChangeFixed))
	for i := range m.Changes {
		c := TopicChange{Op: TopicOp(p.uint8("operation")), Partitions: p.uint32("number of partitions"), Name: p.text("name", MaxTopicName)}
		c.Settings = p.settingChanges()
		switch {
		case c.Op < CreateTopic || c.Op > AlterTopic:
			p.fail(fmt.Sprintf("operation is %d: must be 1 to 4", c.Op))
		case c.Partitions != 0 && (c.Op == DeleteTopic || c.Op == AlterTopic):
			p.fail(fmt.Sprintf("number of partitions with operation %d", c.Op))
		case len(c.Settings) > 0 && (c.Op == DeleteTopic || c.Op == GrowTopic):
			p.fail(fmt.Sprintf("settings with operation %d", c.Op))
		}
		m.Changes[i] = c
	}
	return m, p.end()
}

// settingChanges parses the settings of a [TopicChange]. It returns nil if there are none.
func (p *parser) settingChanges() []SettingChange {
	n := p.count("settings", 0, MaxSettings, settingChangeFixed)
	if n == 0 {
		return nil
	}
	settings := make([]SettingChange, n)
	for i := range settings {
		name, value := p.text("name of the setting", MaxSettingText), p.bytes("value of the setting", MaxSettingText, true)
		if value != nil && len(value) == 0 {
			p.fail("value of the setting is empty: the length must be -1 for the default")
		}
		settings[i] = SettingChange{name, p.utf8(value, "value of the setting")}
	}
	return settings
}

// ParseTopicChangeResponse parses the payload of a frame of [TypeTopicChangeResponse]. The error is a
// [*MalformedError].
func ParseTopicChangeResponse(payload []byte) (TopicChangeResponse, error) {
	p := parser{t: TypeTopicChangeResponse, b: payload}
	m := TopicChangeResponse{make([]*Error, p.count("changes", 1, MaxTopics, partErrorFixed))}
	for i := range m.Errors {
		m.Errors[i] = p.partError()
	}
	return m, p.end()
}

// ParseTopicsRequest parses the payload of a frame of [TypeTopicsRequest]. The error is a [*MalformedError].
func ParseTopicsRequest(payload []byte) (TopicsRequest, error) {
	p := parser{t: TypeTopicsRequest, b: payload}
	m := TopicsRequest{Log: LogID(p.uint32("log")), Usage: p.bool("usage")}
	m.Names = make([]string, p.count("names", 0, MaxTopics, lengthSize))
	for i := range m.Names {
		m.Names[i] = p.text("name", MaxTopicName)
	}
	if m.After = p.text("after", MaxTopicName); m.After != "" && len(m.Names) > 0 {
		p.fail("names together with a name to start after")
	}
	return m, p.end()
}

// ParseTopicsResponse parses the payload of a frame of [TypeTopicsResponse]. The error is a [*MalformedError].
func ParseTopicsResponse(payload []byte) (TopicsResponse, error) {
	p := parser{t: TypeTopicsResponse, b: payload}
	m := TopicsResponse{More: p.bool("more")}
	m.Topics = make([]Topic, p.count("topics", 0, MaxFrame, topicFixed))
	for i := range m.Topics {
		t := &m.Topics[i]
		t.Name = p.text("name", MaxTopicName)
		t.Partitions = make([]TopicPartition, p.count("partitions", 0, MaxFrame, topicPartitionFixed))
		for j := range t.Partitions {
			t.Partitions[j] = TopicPartition{Number: p.partition(), First: p.uint64("first offset"), End: p.uint64("end offset"), Bytes: p.uint64("bytes")}
		}
		if n := p.count("settings", 0, MaxFrame, settingFixed); n > 0 {
			t.Settings = make([]Setting, n)
		}
		for j := range t.Settings {
			t.Settings[j] = Setting{p.text("name of the setting", MaxSettingText), p.text("value of the setting", MaxSettingText), p.bool("own")}
		}
	}
	return m, p.end()
}

// ParseTrimRequest parses the payload of a frame of [TypeTrimRequest]. The error is a [*MalformedError].
func ParseTrimRequest(payload []byte) (TrimRequest, error) {
	p := parser{t: TypeTrimRequest, b: payload}
	m := TrimRequest{Log: LogID(p.uint32("log")), Partition: p.partition(), Before: p.uint64("before")}
	return m, p.end()
}

// ParseTrimResponse parses the payload of a frame of [TypeTrimResponse]. The error is a [*MalformedError].
func ParseTrimResponse(payload []byte) (TrimResponse, error) {
	offset, err := parseOffset(TypeTrimResponse, payload)
	return TrimResponse{offset}, err
}

// partError parses an error that concerns only a part of a request. It returns nil if the part succeeded.
func (p *parser) partError() *Error {
	code := Code(p.uint8("code"))
	message := p.bytes("message", MaxPartMessage, true)
	if message != nil {
		return &Error{Code: code, Message: p.utf8(message, "message")}
	}
	if code != 0 {
		p.fail(fmt.Sprintf("%s without a message", code))
	}
	return nil
}
