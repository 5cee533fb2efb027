// Package wire encodes and decodes the messages of Zue's native protocol, between clients and servers and between
// nodes. It has no sockets and no goroutines. Kafka's protocol is implemented elsewhere.
//
// A frame is
//
//	[4-byte length of type and payload][1-byte type][payload]
//
// All integers are little-endian. PROTOCOL.md, next to this module's go.mod, documents each message byte by byte, and
// the files in testdata are examples.
//
// # Encoding
//
// Each message has an AppendTo method, which appends the whole frame to a slice. To send several frames in one write,
// append them to the same slice. AppendTo of [AppendRequest], [ReadResponse], [BatchAppendRequest] and [ImportRequest]
// returns an error if the message does not fit in a frame.
//
// # Decoding
//
// A [Decoder] splits a stream into frames. The caller looks at the type of each [Frame] and calls [Parse] for
// that message. Parsing is strict: it accepts a payload only if encoding the message gives the same bytes. (The text of
// an [Error] is the exception, see [ParseError].) Invalid input never causes a panic or a large allocation.
//
// A nil Key is the null key. A non-nil Key of length 0 is the empty key, which is different.
package wire
