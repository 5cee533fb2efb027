package client

import "time"

// A link uses the first address that accepts a connection, so that a dead machine does not delay a failover. But then a leader that
// is far away or busy would lose each race against the follower that the client is already connected to. So the client connects
// to an address that was overtaken in the background, and the next race for this address starts with a spare connection.

// spareLifetime is how long a spare connection waits to be used. That suffices to try all other nodes with the default MaxBackoff.
const spareLifetime = time.Minute

// dialSpare connects to an address in the background, unless a spare connection to it exists or is being made.
func (c *Client) dialSpare(address string) {
	offer := make(chan *conn)
	if _, running := c.spares.LoadOrStore(address, offer); running {
		return
	}
	c.spawn(func() {
		defer c.spares.Delete(address)
		cn, err := c.dial(c.closed, address)
		if err != nil {
			return // the next race tries the address again
		}
		c.learnCluster(cn) // findNewLeader needs the term, in case the server dies silently while the connection waits
		select {
		case offer <- cn:
		case <-cn.finished: // the server or Client.Close has closed it
		case <-time.After(spareLifetime):
			cn.Close()
		}
	})
}

// takeSpare returns the spare connection to an address, or nil if none is ready.
func (c *Client) takeSpare(address string) *conn {
	offer, ok := c.spares.Load(address)
	if !ok {
		return nil
	}
	select {
	case cn := <-offer.(chan *conn):
		return cn
	default:
		return nil
	}
}
