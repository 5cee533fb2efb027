package wire

// MaxAuthMessage is the maximum length of a SCRAM message, in bytes.
const MaxAuthMessage = 1024

// MaxToken is the maximum length of a bearer token, in bytes.
const MaxToken = 15 << 10

// BearerPrefix begins an [AuthRequest] that has a bearer token instead of a SCRAM message. The [AuthResponse] then has
// the milliseconds within which the client must present a new token as a decimal number, or "0" if it never has to.
const BearerPrefix = "Bearer "

// AuthRequest carries the client's first or final SCRAM message. The response is an [AuthResponse] or an [Error].
type AuthRequest struct{ Message string }

// AuthResponse carries the server's first or final SCRAM message.
type AuthResponse struct{ Message string }

// AppendTo appends the frame to dst and returns the longer slice.
func (m AuthRequest) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }

// AppendTo appends the frame to dst and returns the longer slice.
func (m AuthResponse) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }
