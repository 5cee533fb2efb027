package wire

// MaxAuthMessage is the maximum length of a SCRAM message, in bytes.
const MaxAuthMessage = 1024

// AuthRequest has one of the client's two messages of SCRAM. The response is a [AuthResponse] or an [Error].
type AuthRequest struct{ Message string }

// AuthResponse has the server's answer to a message of SCRAM.
type AuthResponse struct{ Message string }

// AppendTo appends the frame to dst and returns the longer slice.
func (m AuthRequest) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }

// AppendTo appends the frame to dst and returns the longer slice.
func (m AuthResponse) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }
