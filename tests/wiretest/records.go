package wiretest

import (
	"bytes"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

// Record is a record that was read from the real server behind the proxy. A null key is nil.
type Record struct{ Key, Value []byte }

// Append appends a record to partition 0 of the topic "default", directly on the real server behind the proxy.
func (s *Server) Append(key, value []byte) {
	conn := s.dial()
	defer conn.Close()
	request, err := wire.AppendRequest{Key: key, Value: value}.AppendTo(nil)
	require.NoError(s.t, err)
	_, err = wire.Exchange(conn, request, wire.TypeAppendResponse)
	require.NoError(s.t, err)
}

// Records returns all records in partition 0 of the topic "default".
func (s *Server) Records() []Record { return s.RecordsOf("default", 0) }

// RecordsOf reads all records of an existing partition, directly from the real server behind the proxy.
func (s *Server) RecordsOf(topic string, partition int) (records []Record) {
	conn := s.dial()
	defer conn.Close()
	lookup, err := api.LookUpTopics.Request(api.TopicLookup{Usage: true, Names: []string{topic}})
	require.NoError(s.t, err)
	payload, err := wire.Exchange(conn, lookup.AppendTo(nil), wire.TypeCallResponse)
	require.NoError(s.t, err)
	found, err := api.LookUpTopics.Result(payload)
	require.NoError(s.t, err)
	p := found.Topics[0].Partitions[partition]
	// Pipeline one read request for each offset. A goroutine sends them, so that unread responses cannot block the
	// write.
	var reads []byte
	for offset := p.LogStartOffset; offset < p.LastStableOffset; offset++ {
		reads = wire.PartitionReadRequest{Partition: p.Number, Offset: offset}.AppendTo(reads)
	}
	go conn.Write(reads) // if it fails, so does the next read
	responses := wire.NewDecoder(conn, wire.MaxFrame)
	for range p.LastStableOffset - p.LogStartOffset {
		f, err := responses.Read()
		require.NoError(s.t, err)
		require.Equal(s.t, wire.TypeReadResponse, f.Type)
		r, err := wire.Parse[wire.ReadResponse](bytes.Clone(f.Payload))
		require.NoError(s.t, err)
		records = append(records, Record{r.Key, r.Value})
	}
	return records
}
