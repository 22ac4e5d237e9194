"""A node's part of a subscription's rate limit."""

from scalable.node.rate_limits import Allowance


async def test_delivery_under_the_previous_limit_leaves_no_debt():
    booked = []

    async def call(function, subscription_id, messages, **options):
        booked.append(messages)
        return 0.0

    allowance = Allowance(1, 8, call)
    allowance.spend("consumer", 1_250)
    await allowance.wait("consumer")
    assert booked == [1]

    allowance.spend("consumer", 11)
    await allowance.wait("consumer")
    assert booked == [1, 11]
