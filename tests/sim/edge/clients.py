"""Minimal clients for simulated brokers, which share no code with the uplink."""

import msgspec

from cluster.wire import columns, frames
from cluster.wire.codec import FrameReader, decode_server_frame, encode_frame
from cluster.wire.columns import UINT32, UINT64
from tests.sim.edge.network import Line


class Client:
    """Logs in again whenever its connection ends."""

    is_durable = False

    def __init__(self, broker, name):
        self.broker, self.name = broker, name
        self.line = None
        self.is_open = False

    def write(self, frame):
        self.line.write(encode_frame(frame))

    def step(self):
        if self.line is None or self.line.is_closed:
            self.close()
            self.line, self.reader = Line(self.broker), FrameReader(1 << 24)
            self.write(frames.Hello(frames.VERSION, self.name, 1, 4096, self.is_durable, reports_handed=True))
        for body in self.reader.feed(self.line.read()):
            frame = decode_server_frame(body)
            self.is_open |= isinstance(frame, frames.Welcome)
            self.write(frames.Pong()) if isinstance(frame, frames.Ping) else self.handle(frame)

    def close(self):
        self.is_open = False
        if self.line is not None:
            self.line.close()

    def handle(self, frame):
        raise NotImplementedError


class Publisher(Client):
    """Sends each publication until it is acknowledged. `times_us` has when each was first sent and acknowledged."""

    def __init__(self, broker, name):
        super().__init__(broker, name)
        self.publications, self.times_us = [], []
        self.sent = self.acknowledged = self.window = 0

    @property
    def is_done(self):
        return self.acknowledged == len(self.publications)

    def publish(self, attributes, valid_for_ms=0, key=""):
        self.publications.append((msgspec.msgpack.encode(attributes), valid_for_ms, 0, [key] if key else []))
        self.times_us.append([self.broker.clock.true_us, None])

    def step(self):
        while self.is_open and self.sent < min(len(self.publications), self.acknowledged + self.window):
            payload, *retention = self.publications[self.sent]
            self.sent += 1
            self.write(frames.Publish(self.sent, 1, columns.pack(UINT32, [len(payload)]), payload, *retention))
        super().step()

    def handle(self, frame):
        if isinstance(frame, frames.Welcome):
            self.sent, self.window = self.acknowledged, frame.publish_window
        elif isinstance(frame, frames.Acknowledged):
            assert not frame.rejected, frame
            for times in self.times_us[self.acknowledged : frame.upto]:
                times[1] = self.broker.clock.true_us
            self.acknowledged, self.window = max(self.acknowledged, frame.upto), frame.window


class Subscriber(Client):
    """Collects the attributes of what matches a filter. A durable one recognises redeliveries by their position."""

    def __init__(self, broker, name, filter, *, durable=True, initial="none"):
        super().__init__(broker, name)
        self.filter, self.is_durable, self.initial = filter, durable, initial
        self.received = []
        self.position = 0
        self.is_subscribed = False

    def handle(self, frame):
        if isinstance(frame, frames.Welcome):
            self.write(frames.Subscribe(1, 0, self.filter, "block", self.initial))
        elif isinstance(frame, frames.Done):
            self.is_subscribed = True
        elif isinstance(frame, frames.Notify | frames.NotifyValid):
            payloads = columns.cut(frame.payload, columns.unpack(UINT32, frame.lengths))
            if not self.is_durable:
                self.received += map(msgspec.msgpack.decode, payloads)
                return
            for payload, position in zip(payloads, columns.unpack(UINT64, frame.positions), strict=True):
                if position > self.position:
                    self.position = position
                    self.received.append(msgspec.msgpack.decode(payload))
            self.write(frames.Consumed(position))
