package wire

// MaxLoginMessage is the maximum length of a SCRAM message, in bytes.
const MaxLoginMessage = 1024

// LoginRequest has one of the client's two messages of SCRAM. The response is a [LoginResponse] or an [Error].
type LoginRequest struct{ Message string }

// LoginResponse has the server's answer to a message of SCRAM.
type LoginResponse struct{ Message string }

// AppendTo appends the frame to dst and returns the longer slice.
func (m LoginRequest) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }

// AppendTo appends the frame to dst and returns the longer slice.
func (m LoginResponse) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }
