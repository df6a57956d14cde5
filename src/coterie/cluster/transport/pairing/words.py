"""The 256 words of invitation codes. No single typing error turns one of them into another."""

_TEXT = """
acorn album almond amber anchor apple apron arrow atlas autumn bacon badge bagel bamboo banana banjo
barrel basket beaver bench bicycle bishop blanket bottle branch bread bridge bronze bubble bucket
buffalo butter cabin cactus camel camera candle canoe canyon carpet carrot castle cedar cherry chess
chimney circle citrus cliff cloud clover cobra coconut coffee comet compass copper coral cotton
cousin crayon cricket crown crystal daisy dancer delta denim diamond dinner doctor dolphin donkey
dragon dream drum eagle earth echo elbow engine fabric falcon farmer feather fence fiddle finger
flute forest fossil fountain frog galaxy garden garlic gecko giant giraffe glacier globe goose grape
gravel guitar hammer harvest hazel helmet heron honey horizon hotel igloo insect island ivory jacket
jaguar jelly jewel jungle kayak kettle kitten kiwi koala ladder lagoon lantern laser lemon leopard
lily lion lizard lobster lotus magnet mango maple marble meadow melon mirror mosaic motor muffin
museum music napkin nectar needle north number nutmeg oasis ocean olive onion opera orange orbit
orchid otter oxygen oyster palace panda paper pasta peach peanut pebble pelican pencil penguin
pepper piano picnic pigeon pillow pilot pirate pizza planet plum pony potato prism pumpkin puppy
puzzle pyramid quartz queen quilt rabbit radio rainbow raven ribbon river robot rocket ruby saddle
sailor salad salmon sandal saturn scarf school shadow shark shelf silver sketch snail sofa spider
spinach spoon spring square statue stone storm sugar summer sunset swan table teapot temple tennis
thunder ticket tiger timber toast tomato torch tractor trumpet tulip tunnel turtle umbrella unicorn
valley vanilla velvet village violin
"""
WORDS = tuple(_TEXT.split())
