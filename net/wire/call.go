package wire

// MaxCallJSON is the maximum length, in bytes, of the JSON in a [CallRequest] or a [CallResponse].
const MaxCallJSON = MaxFrame - 1<<10

// CallRequest calls one of the administrative operations that package api declares. The response is a [CallResponse] or
// an [Error].
type CallRequest struct {
	Operation string // at most [MaxName] bytes
	Argument  []byte // a JSON object of at most [MaxCallJSON] bytes
}

// CallResponse carries the result of the administrative operation that a [CallRequest] has asked for.
type CallResponse struct {
	Result []byte // a JSON object of at most [MaxCallJSON] bytes
}

// AppendTo appends the frame to dst and returns the longer slice.
func (m CallRequest) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }

// AppendTo appends the frame to dst and returns the longer slice.
func (m CallResponse) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }
