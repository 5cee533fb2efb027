package wiretest

import (
	"net"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/wire"
)

// Record is a record of the real server. Its key is nil if it is null.
type Record struct{ Key, Value []byte }

// ask sends a request to the real server, and parses the response.
func ask[T any](s *Server, conn net.Conn, request []byte, want wire.Type, parse func([]byte) (T, error)) T {
	payload, err := wire.Exchange(conn, request, want)
	require.NoError(s.t, err)
	response, err := parse(payload)
	require.NoError(s.t, err)
	return response
}

// Append appends a record to partition 0 of the topic "default", past the script.
func (s *Server) Append(key, value []byte) {
	conn := s.dial()
	defer conn.Close()
	request, err := wire.AppendRequest{Key: key, Value: value}.AppendTo(nil)
	require.NoError(s.t, err)
	ask(s, conn, request, wire.TypeAppendResponse, wire.ParseAppendResponse)
}

// Records returns all records in partition 0 of the topic "default".
func (s *Server) Records() []Record { return s.RecordsOf("default", 0) }

// RecordsOf reads all records in a partition, which must exist, past the script.
func (s *Server) RecordsOf(topic string, partition int) (records []Record) {
	conn := s.dial()
	defer conn.Close()
	request := wire.TopicsRequest{Usage: true, Names: []string{topic}}.AppendTo(nil)
	p := ask(s, conn, request, wire.TypeTopicsResponse, wire.ParseTopicsResponse).Topics[0].Partitions[partition]
	for offset := p.First; offset < p.End; offset++ {
		request := wire.PartitionReadRequest{Partition: p.Number, Offset: offset}.AppendTo(nil)
		r := ask(s, conn, request, wire.TypeReadResponse, wire.ParseReadResponse)
		records = append(records, Record{r.Key, r.Value})
	}
	return records
}
