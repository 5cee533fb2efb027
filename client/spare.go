package client

import "time"

// A link dials several addresses in a race and uses the first that connects, so that a dead machine does not delay a
// failover. However, a distant or busy leader would lose every race against the follower to which the client is already
// connected. The client therefore dials the losing address again in the background, and keeps this spare connection
// ready for the next race.

// spareLifetime is how long a connection that was dialled in the background is kept unused before it is closed. It is
// long enough for the client to try all other nodes with the default MaxBackoff.
const spareLifetime = time.Minute

// dialSpare connects in the background to a slow address, so that the next attempt to use it finds a connection ready.
// It does nothing if such a spare connection already exists or is being made.
func (c *Client) dialSpare(address string) {
	offer := make(chan *conn)
	if _, running := c.spares.LoadOrStore(address, offer); running {
		return
	}
	c.spawn(func() {
		defer c.spares.Delete(address)
		cn, err := c.dial(c.lifetime, address)
		if err != nil {
			return // the next attempt to connect dials the address again
		}
		// Record the server's Raft term now. If the server dies silently while the connection is unused, the client
		// needs that term to recognize a newer leader.
		c.discoverNodes(cn)
		select {
		case offer <- cn:
		case <-cn.finished: // the server or Client.Close has closed it
		case <-time.After(spareLifetime):
			cn.Close()
		}
	})
}

// takeSpare hands over the connection to address that dialSpare made in the background, or nil if none is ready.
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
