package server

import (
	"fmt"
	"math"

	"github.com/twmb/franz-go/pkg/kbin"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// An element of a list can have one byte in a request, but becomes a struct when it is decoded, and another one in the
// answer. So the server scans each request, and takes the memory for it before it is decoded.

const (
	// elementMemory is the memory, in bytes, for an element of a request and its part of the answer.
	elementMemory = 512
	// textFactor is the memory for a string as a multiple of its length: it is copied, and the answer often repeats it.
	textFactor = 1 + growthFactor
)

// field describes a field of a request, as far as a scan needs it. TestKafkaLayouts compares the fields with kmsg.
type field struct {
	kind        fieldKind
	size        int     // of a fixed field, in bytes
	fields      []field // of each element of a list
	first, last int16   // versions with the field
}

type fieldKind uint8

const (
	fixedKind fieldKind = iota
	textKind
	bytesKind
	recordsKind // bytes that are not copied
	structsKind // a list whose elements end with tags
	valuesKind  // a list of numbers or strings
)

var (
	textField    = field{kind: textKind, last: math.MaxInt16}
	bytesField   = field{kind: bytesKind, last: math.MaxInt16}
	recordsField = field{kind: recordsKind, last: math.MaxInt16}
)

func fixed(size int) field { return field{kind: fixedKind, size: size, last: math.MaxInt16} }
func structs(fields ...field) field {
	return field{kind: structsKind, fields: fields, last: math.MaxInt16}
}
func values(of field) field { return field{kind: valuesKind, fields: []field{of}, last: math.MaxInt16} }

func (f field) since(version int16) field {
	f.first = version
	return f
}

func (f field) until(version int16) field {
	f.last = version
	return f
}

// kafkaLayouts has the fields of the supported versions of each request.
var kafkaLayouts = func() map[kmsg.Key][]field {
	text, int32s := textField, values(fixed(4))
	acl := []field{fixed(1), text, fixed(1).since(1), text, text, fixed(2)}
	return map[kmsg.Key][]field{
		kmsg.Produce: {text.since(3), fixed(6), structs(text, structs(fixed(4), recordsField))},
		kmsg.Fetch: {
			fixed(17), fixed(8).since(7), structs(text, structs(fixed(16), fixed(8).since(5), fixed(4).since(9), fixed(4).since(12))),
			structs(text, int32s).since(7), text.since(11),
		},
		kmsg.ListOffsets:             {fixed(4), fixed(1).since(2), structs(text, structs(fixed(12), fixed(4).since(4)))},
		kmsg.Metadata:                {structs(text), fixed(1).since(4), fixed(2).since(8)},
		kmsg.ApiVersions:             {text.since(3), text.since(3)},
		kmsg.CreateTopics:            {structs(text, fixed(6), structs(fixed(4), int32s), structs(text, text)), fixed(5)},
		kmsg.DeleteTopics:            {values(text), fixed(4)},
		kmsg.DeleteRecords:           {structs(text, structs(fixed(12))), fixed(4)},
		kmsg.InitProducerID:          {text, fixed(4), fixed(10).since(3)},
		kmsg.OffsetForLeaderEpoch:    {fixed(4).since(3), structs(text, structs(fixed(12)))},
		kmsg.DescribeConfigs:         {structs(fixed(1), text, values(text)), fixed(1).since(1), fixed(1).since(3)},
		kmsg.IncrementalAlterConfigs: {structs(fixed(1), text, structs(text, fixed(1), text)), fixed(1)},
		kmsg.CreatePartitions:        {structs(text, fixed(4), structs(int32s)), fixed(5)},
		kmsg.DescribeCluster:         {fixed(1)},
		kmsg.FindCoordinator:         {text, fixed(1).since(1)},
		kmsg.JoinGroup:               {text, fixed(4), fixed(4).since(1), text, text.since(5), text, structs(text, bytesField), text.since(8)},
		kmsg.SyncGroup:               {text, fixed(4), text, text.since(3), text.since(5), text.since(5), structs(text, bytesField)},
		kmsg.Heartbeat:               {text, fixed(4), text, text.since(3)},
		kmsg.LeaveGroup:              {text, text.until(2), structs(text, text, text.since(5)).since(3)},
		kmsg.OffsetCommit: {
			text, fixed(4), text, text.since(7), fixed(8).until(4), structs(text, structs(fixed(12), fixed(4).since(6), text)),
		},
		kmsg.OffsetFetch:    {text, structs(text, int32s), fixed(1).since(7)},
		kmsg.ListGroups:     {values(text).since(4)},
		kmsg.DescribeGroups: {values(text), fixed(1).since(3)},
		kmsg.DeleteGroups:   {values(text)},
		kmsg.ConsumerGroupHeartbeat: {
			text, text, fixed(4), text, text, fixed(4), values(text), text.since(1), text, structs(fixed(16), int32s),
		},
		kmsg.SASLHandshake:    {text},
		kmsg.SASLAuthenticate: {bytesField},
		kmsg.DescribeACLs:     acl,
		kmsg.CreateACLs:       {structs(acl...)},
		kmsg.DeleteACLs:       {structs(acl...)},
	}
}()

// requestScan adds up the memory that a request needs.
type requestScan struct {
	kbin.Reader
	version  int16
	flexible bool
	memory   int // in bytes
	longest  int // string
}

// scanRequest returns the bytes that are needed to decode and answer a request, besides its frame. It refuses a request that
// is malformed, or has a string that no answer could repeat.
func scanRequest(r kmsg.Request, body []byte) (memory int, err error) {
	s := requestScan{Reader: kbin.Reader{Src: body}, version: r.GetVersion(), flexible: r.IsFlexible()}
	s.scan(kafkaLayouts[kmsg.Key(r.Key())])
	s.tags()
	if s.longest > math.MaxInt16 {
		return 0, fmt.Errorf("string of %d bytes: must have at most %d", s.longest, math.MaxInt16)
	}
	return s.memory, s.Complete()
}

func (s *requestScan) scan(fields []field) {
	for i := range fields {
		f := &fields[i]
		if s.version < f.first || s.version > f.last {
			continue
		}
		switch f.kind {
		case fixedKind:
			s.Span(f.size)
		case textKind:
			n := len(s.Span(s.length(f.kind)))
			s.memory, s.longest = s.memory+textFactor*n, max(s.longest, n)
		case bytesKind:
			s.memory += len(s.Span(s.length(f.kind)))
		case recordsKind:
			s.Span(s.length(f.kind))
		default:
			for n := s.length(f.kind); n > 0 && s.Ok(); n-- {
				s.memory += elementMemory
				s.scan(f.fields)
				if f.kind == structsKind {
					s.tags()
				}
			}
		}
	}
}

// length reads the length of a string, of bytes or of a list. For null, it returns 0.
func (s *requestScan) length(kind fieldKind) int {
	switch {
	case s.flexible:
		return max(int(s.Uvarint())-1, 0)
	case kind == textKind:
		return max(int(s.Int16()), 0)
	}
	return max(int(s.Int32()), 0)
}

// tags scans the tags at the end of a struct. The value of a tag can have further tags, each of which needs a place in a map.
func (s *requestScan) tags() {
	const nestedFactor = 32
	if !s.flexible {
		return
	}
	for n := s.Uvarint(); n > 0 && s.Ok(); n-- {
		s.Uvarint()
		s.memory += elementMemory + nestedFactor*len(s.Span(int(s.Uvarint())))
	}
}
