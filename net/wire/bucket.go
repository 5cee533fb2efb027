package wire

// ClaimBucketRequest tells the leader of a cluster, or a single server, that its bucket belongs to it, although the bucket is empty or
// another server has claimed it. The response is a [ClaimBucketResponse] or an [Error].
type ClaimBucketRequest struct {
	Log LogID
	// AcceptLoss permits a bucket that does not have all tiered records.
	AcceptLoss bool
}

// ClaimBucketResponse answers a [ClaimBucketRequest]: the leader uses the bucket.
type ClaimBucketResponse struct{}

// AppendTo appends the frame to dst and returns the longer slice.
func (m ClaimBucketRequest) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }

// AppendTo appends the frame to dst and returns the longer slice.
func (m ClaimBucketResponse) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }
