package wire

import "encoding/binary"

// RaiseLevelRequest asks the leader of a cluster, or a single server, to raise the format level. The response is a
// [RaiseLevelResponse] or an [Error].
type RaiseLevelRequest struct {
	Log   LogID
	Level uint8
}

// RaiseLevelResponse answers a [RaiseLevelRequest]: the cluster has the level.
type RaiseLevelResponse struct{}

// AppendTo appends the frame to dst and returns the longer slice.
func (m RaiseLevelRequest) AppendTo(dst []byte) []byte {
	return append(binary.LittleEndian.AppendUint32(appendHeader(dst, TypeRaiseLevelRequest, 4+1), uint32(m.Log)), m.Level)
}

// AppendTo appends the frame to dst and returns the longer slice.
func (RaiseLevelResponse) AppendTo(dst []byte) []byte {
	return appendHeader(dst, TypeRaiseLevelResponse, 0)
}

// ParseRaiseLevelRequest parses the payload of a frame of [TypeRaiseLevelRequest]. The error is a [*MalformedError].
func ParseRaiseLevelRequest(payload []byte) (RaiseLevelRequest, error) {
	p := parser{t: TypeRaiseLevelRequest, b: payload}
	m := RaiseLevelRequest{Log: LogID(p.uint32("log")), Level: p.uint8("level")}
	return m, p.end()
}

// ParseRaiseLevelResponse parses the payload of a frame of [TypeRaiseLevelResponse], which is empty. The error is a
// [*MalformedError].
func ParseRaiseLevelResponse(payload []byte) (RaiseLevelResponse, error) {
	return RaiseLevelResponse{}, checkEnd(TypeRaiseLevelResponse, payload)
}
