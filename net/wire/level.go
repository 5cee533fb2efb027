package wire

// RaiseLevelRequest asks the leader of a cluster, or a single server, to raise the format level. The response is a
// [RaiseLevelResponse] or an [Error].
type RaiseLevelRequest struct {
	Log   LogID
	Level uint8
}

// RaiseLevelResponse answers a [RaiseLevelRequest]: the cluster has the level.
type RaiseLevelResponse struct{}

// AppendTo appends the frame to dst and returns the longer slice.
func (m RaiseLevelRequest) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }

// AppendTo appends the frame to dst and returns the longer slice.
func (m RaiseLevelResponse) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }
